# @package _global_
# Training on the ARPANET of December 1969: four hosts at their real distances, with links of 50 kbit/s. To plot accuracy against
# simulated seconds, run `python -m experiments.studies.distances`.
defaults:
  - override /topology: arpanet
  - override /cost: fibre
study: arpanet_1969
n: 4
rounds: 160
evaluate_every: 4
track: "off"
cost:
  links:
    bandwidth: 6250  # 50 kbit/s on each link
    nic: [18750, 12500, 12500, 6250]  # the sum over each host's links, so that messages to all workers cannot exceed it
  average: fastest
hydra:
  sweep:
    dir: runs/arpanet_1969/${now:%Y-%m-%d_%H-%M-%S}
  sweeper:
    params:
      recipe: allreduce,powersgd,dpsgd,choco_block_sign
      seed: 0,1,2
