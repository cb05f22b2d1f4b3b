"""Hydra sweeps: expands the grid, runs the jobs in parallel, and continues or extends a sweep."""
