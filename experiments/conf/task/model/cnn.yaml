_target_: experiments.data.models.cnn
_partial_: true
channels: [16, 32]  # the output channels of each convolution
groups: 4  # the number of groups of GroupNorm
kernel: 3  # the side of each convolution's kernel
