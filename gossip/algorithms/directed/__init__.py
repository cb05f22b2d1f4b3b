"""These methods help if links work in only one direction, or the weights are only column stochastic."""
