# @package _global_
# D-PSGD against an all-reduce and a parameter server, on network cards of 10 Mbit/s. The gallery of the manual has the figure.
defaults:
  - override /cost: wan
study: gallery_server
epochs: 60
evaluate_every: 3
evaluate_train: true
evaluate_workers: false
cost:
  links:
    nic: 1.25e6
    latency: 0.005
track: "off"
hydra:
  sweeper:
    params:
      recipe: allreduce,parameter_server,dpsgd
      partition: iid,dirichlet
      optimizer.lr: 0.4,0.8,1.6,3.2
      seed: 16000,16001,16002
