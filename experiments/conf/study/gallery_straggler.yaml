# @package _global_
# AD-PSGD against one slow worker of 16: the simulated seconds to a target. The gallery of the manual has the figure.
defaults:
  - override /partition: iid
  - override /cost: stragglers
study: gallery_straggler
validation: 0.2
rounds: 60
evaluate_every: 2
evaluate_workers: false
track: "off"
hydra:
  sweeper:
    params:
      recipe: allreduce,dpsgd,adpsgd
      cost.work.factor: 1,2,10,100
      optimizer.lr: 0.2,0.4,0.8,1.6,3.2
      seed: 16000,16001,16002
