"""Draws each worker's batches from its samples."""
