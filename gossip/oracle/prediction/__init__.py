"""Runs the models of many workers in evaluation mode."""
