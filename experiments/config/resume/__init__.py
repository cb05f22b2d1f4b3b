"""Finds a stored run, and checks that a config may continue it."""
