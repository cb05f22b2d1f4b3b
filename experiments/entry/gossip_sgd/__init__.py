"""The entry point of `gossip-sgd`, installed as a top-level package because a user's own `experiments` may hide ours."""
