# A wide ResNet, by default WRN-16-8
_target_: experiments.data.models.wrn
_partial_: true
depth: 16  # the number of layers
widen: 8  # the factor by which the channels are multiplied
norm: batch  # or group, evo; null: no norm
groups: 2  # the number of channel groups of GroupNorm or EvoNorm
