# @package _global_
# CHOCO-SGD with 2 bits.
# lr: that of recipe=dpsgd. gamma is the compressor's default.
defaults:
  - override /algorithm: choco
  - override /compressor: nearest
recipe: choco_nearest
optimizer:
  lr: 0.8
