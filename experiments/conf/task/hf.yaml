# A data set of Hugging Face `datasets`: images, numbers or texts with a target, plain texts, or instructions
defaults:
  - _self_
  - model: null
_target_: experiments.data.tasks.hf.hf
_convert_: all
path: ???         # a name on the Hub, a folder, or a format such as parquet
name: null        # its configuration
data_files: null  # the files to read if path is a format
separator: null   # of local CSV files; null: found from the file; or comma, semicolon, tab, space
header: null      # or true, false, which calls the columns 0, 1, …
encoding: null    # or a name such as cp1251
train: train      # a split, or a slice of one
test: null        # a split, or a fraction of train; null: test, else validation, else 0.1
input: null       # a column or a list of them; null: the image, else the texts, else all numbers
target: auto      # a column; null: predict the next token
unlabelled: auto  # the label of rows to drop; auto: a rare -1 beside 0, 1, 2, …; null: only empty cells
kind: auto        # classification, regression, or completion: the loss covers only the responses
tokenizer: null   # null: that of task.model=transformers, else bytes
context: 128      # the maximum number of tokens per sample
size: null        # pixels to which images are scaled; null: the shorter side of the first
standardise: false  # normalise each channel of images; true: by the data's statistics, pretrained: by the model's, or [mean, deviation]
augment: false  # shift and mirror the training images at random
shift: null  # the largest shift of augment, in pixels; null: an eighth of the side
transform: null  # your own function of a training image, such as a Compose: FILE.py:NAME or a dotted name
test_transform: null  # the same for test and validation images
split_seed: 0  # the seed of the split into training and test samples
test_rows: spread  # which text rows are held out if test is a fraction; spread: from all parts, last: from the end
model: null  # null: cnn, mlp or lstm, depending on the data
lora: null  # train only low-rank adapters: their rank, or fields of peft's LoraConfig
n: ${n}
partition: ${partition}
batch: ${batch}
seed: ${seed}
dtype: ${dtype}
device: ${device}
