# @package _global_
algorithm:
  gamma: 0.34
compressor:
  levels: 16
  bucket: null
