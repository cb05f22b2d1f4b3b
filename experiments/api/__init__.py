"""`experiments.run` and `experiments.sweep`: they turn Python arguments into configs, run them, and return results."""
