# @package _global_
# AD-PSGD against one slow link among 16 workers: the simulated seconds to a target. The gallery of the manual has the figure.
defaults:
  - override /partition: iid
  - override /cost: slow_link
study: gallery_link
validation: 0.2
rounds: 60
evaluate_every: 2
evaluate_workers: false
cost:
  average: fastest
  links:
    nic: 12.5e6
track: "off"
hydra:
  sweeper:
    params:
      recipe: allreduce,dpsgd,adpsgd,adpsgd_live
      cost.links.factor: 1,10,100
      optimizer.lr: 0.2,0.4,0.8,1.6,3.2
      seed: 16000,16001,16002
