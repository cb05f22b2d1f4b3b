# @package _global_
# MATCHA: D-PSGD on random matchings of the graph, with a budget of half of its links (Wang et al. 2019, arXiv 1905.09435).
# lr: best of the grid of `python -m experiments.studies.tune recipe=matcha`.
defaults:
  - override /algorithm: dpsgd
  - override /schedule: matcha
recipe: matcha
optimizer:
  lr: 0.8
