# @package _global_
# PowerSGD: an all-reduce of factors of rank 2 (Vogels et al. 2019, arXiv 1905.13727).
# lr: that of recipe=allreduce, whose steps it approximates.
defaults:
  - override /algorithm: powersgd
recipe: powersgd
algorithm:
  rank: 2
optimizer:
  lr: 0.8
