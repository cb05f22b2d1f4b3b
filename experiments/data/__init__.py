"""Data sets, models, tasks, and partitions of samples among workers. `gossip-sgd data` prints and draws a partition."""
