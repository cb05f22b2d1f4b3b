_target_: gossip.ClippedGossip
optimizer: ${optimizer}
tau: 1.0  # the clipping radius: the difference from a neighbour's model is clipped to this norm
