"""Loads and composes the built-in and the user's YAML files with Hydra."""
