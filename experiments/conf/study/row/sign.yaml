# @package _global_
# As in epfml/powergossip. The example script in epfml/ChocoSGD has γ = 0.4.
defaults:
  - override /algorithm: choco
  - override /compressor: sign
overlap: true
optimizer:
  lr: 1.6
algorithm:
  _target_: experiments.studies.choco_authors.Choco
  gamma: 0.45
