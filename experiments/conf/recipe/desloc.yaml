# @package _global_
# DES-LOC: the workers average their models in every round, and Adam's two moments in every third and every sixth round
# (Iacob et al. 2025, arXiv 2505.22549).
# lr: best of the grid of `python -m experiments.studies.tune recipe=desloc`.
defaults:
  - override /algorithm: state_gossip
  - override /optimizer: adam
  - override /topology: complete
recipe: desloc
local_steps: 10
optimizer:
  lr: 0.016
  eps: 1.0e-5  # with 1e-8, steps are huge where the averaged first moment is nonzero and the worker's second moment is still 0
algorithm:
  buffers:
    exp_avg: 3
    exp_avg_sq: 6
