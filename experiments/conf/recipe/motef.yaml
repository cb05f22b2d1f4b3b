# @package _global_
# MoTEF: BEER with gradients averaged over time to reduce their noise (Islamov et al. 2024, arXiv 2405.20114).
# lr and gamma: best of the grids of `python -m experiments.studies.tune recipe=motef`, without and with algorithm.gamma=0.0625.
defaults:
  - override /algorithm: beer
  - override /compressor: topk
recipe: motef
algorithm:
  gamma: 0.0625
  momentum: 0.1
optimizer:
  lr: 1.6
