_target_: gossip.GradientTracking
optimizer: ${optimizer}
gossip_steps: 1  # exchanges in a round
accelerated: false  # true: accelerated gossip, whose momentum follows from the spectrum of W
