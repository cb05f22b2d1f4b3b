# ResNet-20 as in the experiments of CHOCO-SGD
_target_: experiments.data.models.resnet20
_partial_: true
norm: batch  # or group, evo; null: no norm
groups: 2  # the number of channel groups of GroupNorm or EvoNorm
