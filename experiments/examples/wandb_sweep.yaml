# A W&B sweep that tunes D-PSGD, AD-PSGD and CHOCO-SGD on the digits, with one worker that is ten times slower.
program: experiments.train
command:
  - ${interpreter}
  - -m
  - ${program}
  - task=digits
  - cost=stragglers
  - validation=0.1
  - ${args_no_hyphens}
method: bayes
run_cap: 60
metric:
  name: eval/mean/val_accuracy  # of the workers' own models: the averaged model hides a gamma that is too small
  goal: maximize
early_terminate:
  type: hyperband
  min_iter: 3  # evaluations
parameters:
  recipe: {values: [dpsgd, adpsgd, choco_block_sign]}
  optimizer.lr: {distribution: log_uniform_values, min: 0.01, max: 3.0}
  algorithm.gamma: {distribution: log_uniform_values, min: 0.05, max: 1.0}  # only CHOCO-SGD has it
