_target_: gossip.MomentumTracking
optimizer: ${optimizer}  # use one without momentum, because the algorithm has its own
beta: 0.9
