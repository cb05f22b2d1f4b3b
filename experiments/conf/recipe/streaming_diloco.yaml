# @package _global_
# Streaming DiLoCo: every 5 local steps, the next quarter of the model is averaged, overlapped with the next 2 steps
# (Douillard et al. 2025, arXiv 2501.18512).
# lr: best of the grid of `python -m experiments.studies.tune recipe=streaming_diloco`.
defaults:
  - override /algorithm: diloco
recipe: streaming_diloco
local_steps: 5
overlap: 2
algorithm:
  fragments: 4
  alpha: 0.5
optimizer:
  lr: 0.8
