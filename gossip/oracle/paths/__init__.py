"""The ways to compute the gradients of many workers. `protocol` says what a path is, and `choice` which one is taken."""
