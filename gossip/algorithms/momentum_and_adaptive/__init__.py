"""These methods help if you need momentum, adaptive steps or adaptive mixing, especially on heterogeneous data."""
