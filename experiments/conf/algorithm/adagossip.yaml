_target_: gossip.AdaGossip
optimizer: ${optimizer}
compressor: ${compressor}
gamma: 0.01  # in the unit of the parameters
beta: 0.999
