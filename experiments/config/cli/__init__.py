"""Translates the command line for Hydra, and explains its mistakes."""
