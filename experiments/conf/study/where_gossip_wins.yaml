# @package _global_
# How many rounds all-reduce, PowerSGD, D-PSGD (on a ring; gossipgrad: on the one-peer exponential graph) and CHOCO need.
# `python -m experiments.studies.where_gossip_wins` multiplies them by the seconds that a round takes.
study: where_gossip_wins
n: 16
rounds: 200
evaluate_every: 5
track: "off"
hydra:
  sweep:
    dir: runs/where_gossip_wins/${now:%Y-%m-%d_%H-%M-%S}
  sweeper:
    params:
      recipe: allreduce,powersgd,dpsgd,gossipgrad,choco_block_sign
      seed: 0,1,2
