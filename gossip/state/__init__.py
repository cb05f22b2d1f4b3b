"""The state of an algorithm: each worker's flat parameter vector (its row), the layout of that row, and the local optimizers."""
