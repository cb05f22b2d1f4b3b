_target_: gossip.work.Constant
seconds: 0.01  # the duration of a local step, or a list with one per worker
