# @package _global_
# Europe's research network in 2012: 37 countries at their real distances, with 10 Gbit/s. To plot accuracy against simulated
# seconds, run `python -m experiments.studies.distances`.
defaults:
  - override /topology: geant
  - override /cost: fibre
study: geant_2012
n: 37
rounds: 240
evaluate_every: 4
track: "off"
cost:
  links:
    bandwidth: 1.25e9
  average: fastest
hydra:
  sweep:
    dir: runs/geant_2012/${now:%Y-%m-%d_%H-%M-%S}
  sweeper:
    params:
      recipe: allreduce,powersgd,dpsgd,choco_block_sign
      seed: 0,1,2
