"""These methods help if the workers' data differ, so that D-PSGD with a constant learning rate misses the optimum."""
