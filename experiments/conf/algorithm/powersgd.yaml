_target_: gossip.PowerSGD
optimizer: ${optimizer}
rank: 4
layout: null  # null: the layout of the model's parameters
by: ring  # the all-reduce algorithm: ring, doubling, direct or graph
