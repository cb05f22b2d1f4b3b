"""These methods help if some workers may be Byzantine, or the data need differential privacy."""
