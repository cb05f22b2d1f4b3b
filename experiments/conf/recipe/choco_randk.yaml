# @package _global_
# CHOCO-SGD with random-k.
# Not tuned: gamma is the compressor's default.
defaults:
  - override /algorithm: choco
  - override /compressor: randk
recipe: choco_randk
