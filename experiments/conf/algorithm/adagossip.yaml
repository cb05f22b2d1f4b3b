_target_: gossip.AdaGossip
optimizer: ${optimizer}
compressor: ${compressor}
gamma: 0.01  # the consensus step size, in the unit of the parameters; tune it like Adam's learning rate
beta: 0.999
