# @package _global_
# D-PSGD in which only sampled workers average: `schedule.count` random workers do so after five local steps. Unlike in
# algorithm=fedavg, there is no server model, and workers that are not sampled continue from their own models.
# For FedAvg as published (McMahan et al. 2017, arXiv 1602.05629), give algorithm=fedavg algorithm.count=K.
# lr: best of the grid of `python -m experiments.studies.tune recipe=sampled_dpsgd`.
defaults:
  - override /algorithm: dpsgd
  - override /topology: complete
  - override /schedule: participation
recipe: sampled_dpsgd
local_steps: 5
optimizer:
  lr: 0.8
