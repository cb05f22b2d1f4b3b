# @package _global_
# CHOCO-SGD's protocol, reduced to minutes on one core: a ResNet-8 with BatchNorm on all of Fashion-MNIST, on a ring of 8.
# gossip-sgd train -m study=fashion_ring
#
# It differs from choco_cifar10 in its data (without augmentation), model, batch size and length. All methods have the same learning
# rate, and AD-PSGD has no straggler. γ is 0.45 for signs and 0.04 for top-1 %, as in the two papers. The second is above the
# stability limit that the probe finds, and the run warns of it, so that row need not be the best that top-1 % can do.
# Under all-reduce the workers differ only in their BatchNorm statistics, as they do under DistributedDataParallel.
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
