_target_: gossip.GradientTracking
optimizer: ${optimizer}
gossip_steps: 1  # exchanges in a round
accelerated: false  # with momentum from the spectrum of W
