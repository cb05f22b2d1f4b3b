# @package _global_
algorithm:
  gamma: 0.04  # of the convex experiment, for the same ratio
compressor:
  ratio: 0.01
