# @package _global_
algorithm:
  gamma: 0.0078125
compressor:
  unbiased: true
