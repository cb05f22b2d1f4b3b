# An .npz file: numpy.savez('data.npz', x=x, y=y)
defaults:
  - model: mlp
  - _self_
_target_: experiments.data.tasks.arrays.arrays
path: ???
kind: auto  # classification, regression
test: 0.2   # share of the samples, unless the file has x_test and y_test
split_seed: 0
standardise: false  # of images: each channel to mean 0 and deviation 1
augment: false  # of images: shift and mirror them at random
lora: null  # train only low-rank adapters: their rank, or fields of peft's LoraConfig
n: ${n}
partition: ${partition}
batch: ${batch}
seed: ${seed}
dtype: ${dtype}
device: ${device}
