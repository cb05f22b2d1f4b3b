# @package _global_
algorithm:
  gamma: 0.0625
compressor:
  unbiased: true
