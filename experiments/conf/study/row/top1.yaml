# @package _global_
# As in epfml/powergossip.
defaults:
  - override /algorithm: choco
  - override /compressor: identity
overlap: true
optimizer:
  lr: 1.13
algorithm:
  _target_: experiments.studies.choco_authors.Choco
  gamma: 0.0375
compressor:
  _target_: experiments.studies.choco_authors.TopK
  ratio: 0.01
