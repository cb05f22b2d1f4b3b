# @package _global_
# One worker of 16 is 2, 10 or 100 times slower than the others: in rounds all wait for it; with AD-PSGD and with an
# asynchronous parameter server nobody does. Accuracy against simulated seconds:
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
