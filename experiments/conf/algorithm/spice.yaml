_target_: gossip.SPICE  # its paper has schedule=random_circle, with n / 2 peers
optimizer: ${optimizer}
outer:
  _target_: torch.optim.SGD
  _partial_: true
  lr: 0.9
  momentum: 0.2
  nesterov: true
density: 0.03125  # share of each block that is sent
block: 4096
beta: 0.95  # the decay of error feedback: the share of the unsent remainder that is kept
