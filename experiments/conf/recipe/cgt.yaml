# @package _global_
# C-GT: BEER whose public copies follow slowly, for unbiased compressors that are not contractive (Liao et al. 2021, arXiv 2103.13748).
# lr: best of the grid of `python -m experiments.studies.tune recipe=cgt`.
defaults:
  - override /algorithm: beer
  - override /compressor: qsgd
recipe: cgt
compressor:
  rescaled: false
algorithm:
  gamma: 0.1
  alpha: 0.2
optimizer:
  lr: 0.8
