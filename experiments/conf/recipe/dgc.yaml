# @package _global_
# Deep Gradient Compression: after a warm-up, each worker sends the largest 0.1 % of its update to all others
# (Lin et al. 2018, arXiv 1712.01887).
# lr: best of the grid of `python -m experiments.studies.tune recipe=dgc`.
defaults:
  - override /algorithm: sparseloco
  - override /compressor: warmup
  - override /optimizer: momentum
recipe: dgc
clip: 1.0
compressor:
  compressor:
    ratio: 0.001
algorithm:
  beta: 1.0
  over_senders: false
optimizer:
  lr: 0.1
