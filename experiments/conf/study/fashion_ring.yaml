# @package _global_
# CHOCO-SGD's protocol, reduced to minutes on one core: a ResNet-8 with BatchNorm on all of Fashion-MNIST, on a ring of 8.
# python -m experiments.studies.fashion_ring
defaults:
  - override /optimizer: momentum
  - override /scheduler: multistep
  - override /task: fashion
  - override /task/model: resnet
  - override /partition: reshuffled
study: fashion_ring
n: 8
batch: 32
epochs: 5
warmup_epochs: 0.5
evaluate_every_epochs: 0.5
evaluate_workers: false
decay_norms: false
per_layer: true
track: "off"
optimizer:
  lr: 0.2
  nesterov: true
  weight_decay: 1e-4
task:
  standardise: true
  model:
    depth: 8
    stride: 2
    norm: batch
hydra:
  sweep:
    dir: runs/fashion_ring/${now:%Y-%m-%d_%H-%M-%S}
  sweeper:
    params:
      recipe: allreduce,dpsgd,adpsgd,choco_sign,choco_topk
