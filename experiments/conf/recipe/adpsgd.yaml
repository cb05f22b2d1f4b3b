# @package _global_
# AD-PSGD, with the learning rate of recipe=dpsgd.
defaults:
  - override /algorithm: adpsgd
recipe: adpsgd
optimizer:
  lr: 0.8
