_target_: gossip.PrivateSGD
optimizer: ${optimizer}
clip: null  # required: gradients are clipped to this norm
sigma: null  # required: the standard deviation of the noise, in units of clip
batch: 1  # ${batch}: clip the gradient of each example, as DP-SGD does, not that of the batch
exchanges: 1  # rounds of gossip after each step; several for Muffliato
secret: 0  # true: noise from the operating system, for real data; 0: from the seed, repeatable and public
clipped_examples: false  # true: the gradients of your own task already clip each example
