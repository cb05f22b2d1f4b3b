# @package _global_
algorithm:
  gamma: 0.5  # as for the ResNet on this graph
