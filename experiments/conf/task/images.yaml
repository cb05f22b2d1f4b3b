# A folder with a subfolder of images for each class
defaults:
  - model: cnn
  - _self_
_target_: experiments.data.tasks.images.images
path: ???  # the folder to read
size: 32  # pixels, to which all images are scaled
grey: false  # true: convert the images to one channel
test: 0.2  # the share of images in the test set, unless the folder has train/ and test/
split_seed: 0  # the seed of the split into training and test samples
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
dtype: ${dtype}
device: ${device}
