# CIFAR-10 in the files that its authors offer, for Python or binary
defaults:
  - model: resnet
  - _self_
_target_: experiments.data.tasks.cifar.cifar10
path: null  # a folder with the files; null: find or download them
size: null  # pixels a side to which images are scaled, as for a pretrained model; null: their own
standardise: false  # each channel to mean 0 and deviation 1
augment: true  # shift and mirror the training images at random
lora: null  # train only low-rank adapters: their rank, or fields of peft's LoraConfig
n: ${n}
partition: ${partition}
batch: ${batch}
seed: ${seed}
test_samples: null
dtype: ${dtype}
device: ${device}
