defaults:
  - model: mlp
  - _self_
_target_: experiments.data.tasks.digits.digits
size: null  # images are resized to this many pixels per side, for example for a pretrained model; null: no resizing
standardise: false  # normalise each channel of images; true: by the data's statistics, pretrained: by the model's, or [mean, deviation]
augment: false  # shift the training images at random
shift: null  # the largest shift of augment, in pixels; null: an eighth of the side
transform: null  # your own function of a training image, such as a Compose: FILE.py:NAME or a dotted name
test_transform: null  # the same for test and validation images
lora: null  # train only low-rank adapters: their rank, or fields of peft's LoraConfig
n: ${n}
partition: ${partition}
batch: ${batch}
seed: ${seed}
split_seed: 0  # the seed of the split into training and test samples
dtype: ${dtype}
device: ${device}
