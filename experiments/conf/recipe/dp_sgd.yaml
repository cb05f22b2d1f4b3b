# @package _global_
# DP-D-SGD: gradients are clipped, noise is added, then gossip; the run records privacy/epsilon. To clip the gradient of each
# example rather than that of a batch: algorithm.batch='${batch}'.
# lr: best of the grid of `python -m experiments.studies.tune recipe=dp_sgd`.
defaults:
  - override /algorithm: private_sgd
recipe: dp_sgd
optimizer:
  lr: 0.05
algorithm:
  clip: 1.0
  sigma: 1.0
