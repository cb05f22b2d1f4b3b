"""Compares simulated workers with a plain loop, to find the models that the simulator's working copies do not reproduce."""
