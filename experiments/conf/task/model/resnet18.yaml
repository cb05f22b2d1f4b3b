# ResNet-18 for small images
_target_: experiments.data.models.resnet18
_partial_: true
norm: batch  # or group, evo; null: no norm
groups: 2  # the number of channel groups of GroupNorm or EvoNorm
stride: 1  # of the first convolution
