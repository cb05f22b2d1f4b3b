_target_: gossip.PowerGossip
optimizer: ${optimizer}
rank: 1
layout: null  # null: the layout of the model's parameters
