# @package _global_
compressor:
  unbiased: true
