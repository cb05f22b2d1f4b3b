# @package _global_
algorithm:
  gamma: auto  # the authors' scripts give none
compressor:
  ratio: 0.01
