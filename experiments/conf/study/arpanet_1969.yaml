# @package _global_
# Today's workers on the lines of December 1969: four hosts, 50 kbit/s, as far apart as they were. Accuracy against
# simulated seconds: `python -m experiments.studies.distances`.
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
    bandwidth: 6250  # 50 kbit/s, each line by itself
    nic: [18750, 12500, 12500, 6250]  # all lines of a host, so that messages to all do not pass one line side by side
  average: fastest
hydra:
  sweep:
    dir: runs/arpanet_1969/${now:%Y-%m-%d_%H-%M-%S}
  sweeper:
    params:
      recipe: allreduce,powersgd,dpsgd,choco_block_sign
      seed: 0,1,2
