# @package _global_
# MuLoCo with Muon for all matrices, including the embeddings and the output layer. muloco_hidden leaves these to AdamW, as its
# authors do.
# lr, which multiplies both learning rates: best of the grid of `python -m experiments.studies.tune recipe=muloco`.
defaults:
  - override /algorithm: diloco
  - override /optimizer: muon
recipe: muloco
optimizer:
  lr: 2.0
local_steps: 30
algorithm:
  outer:
    momentum: 0.6
