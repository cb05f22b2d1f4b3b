# @package _global_
compressor:
  rescaled: false
