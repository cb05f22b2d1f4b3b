_target_: gossip.Decor
optimizer: ${optimizer}
clip: null  # required: gradients are clipped to this norm
sigma: null  # required: the standard deviation of a worker's own noise, in units of clip
correlated: 1.0  # noise that cancels between neighbours
secret: null  # true is not supported: the noise always follows from the seed
