"""Means, intervals and significance tests over seeds."""
