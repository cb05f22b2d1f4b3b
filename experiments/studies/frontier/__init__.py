"""The benchmark: accuracy against bits and against seconds, for gossip and for the methods that one would use instead."""
