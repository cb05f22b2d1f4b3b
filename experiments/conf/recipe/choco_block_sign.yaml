# @package _global_
# lr: that of recipe=dpsgd. gamma is the compressor's start value.
defaults:
  - override /algorithm: choco
  - override /compressor: block_sign
recipe: choco_block_sign
optimizer:
  lr: 0.8
