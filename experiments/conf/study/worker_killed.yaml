# @package _global_
# A worker dies halfway through the run. The study compares accuracies with and without this failure, on IID and heterogeneous data:
# `python -m experiments.studies.worker_killed`.
defaults:
  - override /recipe: dpsgd
study: worker_killed
n: 8
rounds: 200
evaluate_every: 10
track: "off"
progress: false
