# @package _global_
# CHOCO-SGD with QSGD.
# Not tuned: gamma is the compressor's default.
defaults:
  - override /algorithm: choco
  - override /compressor: qsgd
recipe: choco_qsgd
