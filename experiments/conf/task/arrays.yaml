# An .npz file: numpy.savez('data.npz', x=x, y=y)
defaults:
  - model: mlp
  - _self_
_target_: experiments.data.tasks.arrays.arrays
path: ???  # the file to read
kind: auto  # classification, regression
test: 0.2   # the share of samples in the test set, unless the file has x_test and y_test
split_seed: 0  # the seed of the split into training and test samples
standardise: false  # normalise each channel of images; true: by the data's statistics, pretrained: by the model's, or [mean, deviation]
augment: false  # true: shift and mirror the training images at random
shift: null  # the largest shift of augment, in pixels; null: an eighth of the side
transform: null  # your own function of a training image, such as a Compose: FILE.py:NAME or a dotted name
test_transform: null  # the same for test and validation images
lora: null  # train only low-rank adapters: their rank, or fields of peft's LoraConfig
n: ${n}
partition: ${partition}
batch: ${batch}
seed: ${seed}
dtype: ${dtype}
device: ${device}
