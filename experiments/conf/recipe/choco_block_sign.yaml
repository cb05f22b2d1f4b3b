# @package _global_
# CHOCO-SGD with signs in blocks: a scale for every 256 numbers, the recommended compression. gamma is its default, 1.
# lr and gamma: best of the grid of `python -m experiments.studies.tune recipe=choco_block_sign algorithm.gamma=1.0`.
defaults:
  - override /algorithm: choco
  - override /compressor: block_sign
recipe: choco_block_sign
optimizer:
  lr: 0.8
