# @package _global_
# 1-bit SGD: each worker sends the signs of its update, with error feedback (Seide et al. 2014).
# lr: best of the grid of `python -m experiments.studies.tune recipe=one_bit_sgd`.
defaults:
  - override /algorithm: sparseloco
  - override /compressor: onebit
recipe: one_bit_sgd
algorithm:
  beta: 1.0
  over_senders: false
optimizer:
  lr: 1.6
