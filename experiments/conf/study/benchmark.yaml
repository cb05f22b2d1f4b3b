# @package _global_
# The benchmark's images: 8 workers with skewed Fashion-MNIST train an MLP for 7.5 simulated seconds on a WAN.
# `python -m experiments.studies.benchmark` tunes each method in this scenario and in others, and compares them.
defaults:
  - override /optimizer: momentum
  - override /scheduler: cosine
  - override /task: fashion
  - override /partition: dirichlet
  - override /cost: wan
study: benchmark
n: 8
batch: 32
budget: simulated:7.5
epochs: 3  # the budget overrides this length, and the warm-up remains 5 % of the run
warmup_epochs: 0.15
evaluate_every_epochs: 0.75
evaluate_workers: false
validation: 0.09
track: "off"
partition:
  alpha: 0.1
task:
  standardise: true
  model:
    hidden: [64, 64]
cost:
  average: fastest
