# @package _global_
# A synchronous parameter server on the host of worker 0, which receives n − 1 gradients in a round and sends as many.
defaults:
  - override /algorithm: allreduce
  - override /topology: star
recipe: parameter_server
algorithm:
  by: server
optimizer:
  lr: 0.8  # that of recipe=allreduce, whose steps are the same
