# @package _global_
# GossipGraD: each worker has one partner per round, in a dissemination pattern, and the workers are permuted every log₂ n rounds
# (Daily et al. 2018, arXiv 1803.05880).
# Models are averaged. `algorithm=allreduce algorithm.by=neighbours` averages gradients instead, as torchdistx does; models then drift apart.
defaults:
  - override /algorithm: dpsgd
  - override /schedule: shuffled
recipe: gossipgrad
optimizer:
  lr: 0.8  # that of recipe=dpsgd
