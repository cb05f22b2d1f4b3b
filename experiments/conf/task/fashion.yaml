defaults:
  - model: mlp
  - _self_
_target_: experiments.data.tasks.fashion.fashion
path: null  # a folder with the files; null: find or download them
flat: true  # a model gets 784 numbers; false: 1 × 28 × 28
size: null  # images are resized to this many pixels per side, for example for a pretrained model; null: no resizing
standardise: false  # normalise each channel of images; true: by the data's statistics, pretrained: by the model's, or [mean, deviation]
augment: false  # shift and mirror the training images at random
shift: null  # the largest shift of augment, in pixels; null: an eighth of the side
transform: null  # your own function of a training image, such as a Compose: FILE.py:NAME or a dotted name
test_transform: null  # the same for test and validation images
lora: null  # train only low-rank adapters: their rank, or fields of peft's LoraConfig
n: ${n}
partition: ${partition}
batch: ${batch}
seed: ${seed}
test_samples: null  # the most test samples to evaluate; null: all
dtype: ${dtype}
device: ${device}
