_target_: gossip.DSGDAC
optimizer: ${optimizer}
power: 3.0  # γ = (η / η_max)^power, so choose a scheduler
start: 0  # γ is 1 up to this round
