"""Finds, selects and labels the runs of a comparison."""
