_target_: gossip.MoniquaSGD
optimizer: ${optimizer}
theta: null  # required: an upper bound on how much the models of two neighbours ever differ in any coordinate
bits: 8
gamma: 1.0
