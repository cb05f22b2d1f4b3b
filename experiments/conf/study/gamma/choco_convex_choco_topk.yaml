# @package _global_
algorithm:
  gamma: 0.04
compressor:
  ratio: 0.01
