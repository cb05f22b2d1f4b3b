# A ResNet of any depth 6k + 2 for small images, with shortcuts that have no parameters
_target_: experiments.data.models.resnet
_partial_: true
depth: 20  # the number of layers
width: 16  # the channels of the first stage; each later stage doubles them
groups: 4
norm: group  # or batch, evo; null: no norm
stride: 1  # of the first convolution
