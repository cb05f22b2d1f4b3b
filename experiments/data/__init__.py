"""Data, models and tasks, and partitions of samples among workers; `gossip-sgd data` prints and draws one."""
