"""Runs one training job of the command: sets up its folder, its record and its processes."""
