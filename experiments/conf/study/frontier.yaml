# @package _global_
# The protocol of the benchmark: 8 workers train an MLP on Fashion-MNIST for 640 steps, with momentum, warm-up and cosine decay.
# `python -m experiments.studies.frontier` tunes each method, runs it on three networks and prints the tables.
defaults:
  - override /optimizer: momentum
  - override /scheduler: cosine
  - override /task: fashion
  - override /cost: wan
study: frontier
n: 8
batch: 32
validation: 0.09  # leaves 54,600 training samples, so that 3 epochs are 640 steps
epochs: 3
warmup_epochs: 0.15
evaluate_every_epochs: 0.6
evaluate_workers: false
track: "off"
optimizer:
  lr: 0.04
task:
  standardise: true
  model:
    hidden: [64, 64]
cost:
  average: fastest
hydra:
  sweep:
    dir: runs/frontier/${now:%Y-%m-%d_%H-%M-%S}
  sweeper:
    params:
      partition: iid,dirichlet
      seed: 0,1,2
