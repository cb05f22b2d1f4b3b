# @package _global_
# The gradient norm of four methods, on IID and on skewed data. The gallery of the manual has the figure.
# Each rate has the lowest final objective in this sweep with optimizer.lr=0.4,0.8,1.6,3.2 seed=18010,18011,18012.
defaults:
  - override /compressor: block_sign
study: gallery_gradient
rounds: 200
_rates:  # by the function that splits the data
  experiments: {data: {partition: {dirichlet: 0.8}}}
optimizer:
  lr: ${oc.select:_rates.${partition._target_},1.6}  # gradient tracking has its own in the folder lr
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
