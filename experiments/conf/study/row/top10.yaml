# @package _global_
# The learning rate and γ are not the authors': their scripts give none for this row.
defaults:
  - override /algorithm: choco
  - override /compressor: identity
overlap: true
optimizer:
  lr: 1.6
algorithm:
  _target_: experiments.studies.choco_authors.Choco
  gamma: auto
compressor:
  _target_: experiments.studies.choco_authors.TopK
  ratio: 0.1
