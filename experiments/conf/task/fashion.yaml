defaults:
  - model: mlp
  - _self_
_target_: experiments.data.tasks.fashion.fashion
standardise: false  # each channel to mean 0 and deviation 1
augment: false  # shift and mirror the training images at random
n: ${n}
partition: ${partition}
batch: ${batch}
seed: ${seed}
test_samples: null
dtype: ${dtype}
device: ${device}
