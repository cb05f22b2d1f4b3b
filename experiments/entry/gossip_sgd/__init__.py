"""The entry point of `gossip-sgd`. It is a top-level package, because a user's `experiments` package may shadow ours."""
