defaults:
  - model: mlp
  - _self_
_target_: experiments.data.tasks.fashion.mnist
path: null  # a folder with the files; null: find or download them
flat: false  # a model gets 1 × 28 × 28 pixels; true: 784 numbers
size: null  # pixels a side to which images are scaled, as for a pretrained model; null: their own
standardise: false  # each channel to mean 0 and deviation 1
augment: false  # shift the training images at random
lora: null  # train only low-rank adapters: their rank, or fields of peft's LoraConfig
n: ${n}
partition: ${partition}
batch: ${batch}
seed: ${seed}
test_samples: null
dtype: ${dtype}
device: ${device}
