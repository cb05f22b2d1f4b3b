# LeNet-5
_target_: experiments.data.models.lenet
_partial_: true
