"""Finds, downloads, caches and reads data files."""
