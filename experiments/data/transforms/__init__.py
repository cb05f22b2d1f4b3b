"""Standardises images, and applies a user's transforms."""
