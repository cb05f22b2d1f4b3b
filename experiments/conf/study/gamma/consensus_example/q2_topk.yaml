# @package _global_
algorithm:
  gamma: 1.0
