# A file of Python that defines model, train and test, and a loss if you like
defaults:
  - _self_
  - model: null  # one of task/model replaces the file's
_target_: experiments.data.tasks.own.python
path: ???
model: null
lora: null  # train only low-rank adapters: their rank, or fields of peft's LoraConfig
n: ${n}
partition: ${partition}
batch: ${batch}
seed: ${seed}
dtype: ${dtype}
device: ${device}
