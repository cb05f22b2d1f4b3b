"""Draws tiny commands at random, and checks relations between their runs that need no reference values."""
