# @package _global_
# The gradient norm of four methods, on IID and on skewed data. The gallery of the manual has the figure.
# Each rate has the lowest final objective in this sweep with optimizer.lr=0.4,0.8,1.6,3.2 seed=18010,18011,18012.
defaults:
  - override /compressor: block_sign
study: gallery_gradient
rounds: 200
optimizer:
  # 1.6 on IID data and 0.8 on a Dirichlet split. Gradient tracking has its own rate in the folder lr.
  lr: ${gossip.unless:${oc.select:partition.alpha,null},1.6,0.8}
evaluate_every: 20
evaluate_objective: true
evaluate_workers: false
track: "off"
hydra:
  sweeper:
    params:
      algorithm: dpsgd,adpsgd,choco,gradient_tracking
      partition: iid,dirichlet
      seed: range(18000,18010)
