# @package _global_
# One worker of 16 is 2, 10 or 100 times slower than the others. Synchronous methods wait for it, while AD-PSGD and an
# asynchronous parameter server do not. To plot accuracy against simulated seconds, run
# `python -m experiments.studies.stragglers`.
defaults:
  - override /recipe: dpsgd
  - override /cost: stragglers
study: stragglers
n: 16
rounds: 160
evaluate_every: 4
track: "off"
hydra:
  sweep:
    dir: runs/stragglers/${now:%Y-%m-%d_%H-%M-%S}
  sweeper:
    params:
      recipe: allreduce,dpsgd
      clock: lockstep,asynchronous
      cost.work.factor: 2,10,100
      seed: 0,1,2
