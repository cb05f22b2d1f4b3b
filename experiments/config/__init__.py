"""Composes and validates the Hydra config, and manages sweeps."""
