# VGG-11 for small images
_target_: experiments.data.models.vgg11
_partial_: true
width: 64  # channels of the first layer
norm: batch  # or group, evo; null: no norm
groups: 2  # the number of channel groups of GroupNorm or EvoNorm
hidden: []  # the widths of the classifier's hidden layers
