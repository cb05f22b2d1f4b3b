# @package _global_
# The benchmark's language model: 8 workers, each with its own roles of Shakespeare, train a transformer of 66,000 parameters for
# 7.5 simulated seconds on a WAN. `python -m experiments.studies.benchmark scenario=language_8` tunes each method and compares them.
defaults:
  - override /optimizer: adamw
  - override /scheduler: cosine
  - override /task: shakespeare
  - override /partition: by_column
  - override /cost: wan
study: benchmark_language
n: 8
batch: 8
clip: 1.0
budget: simulated:7.5
tokens: 1310720  # the budget overrides this length, and the warm-up remains 5 % of the run
warmup_tokens: 65536
evaluate_every_tokens: 327680
evaluate_workers: false
validation: 0.002
track: "off"
optimizer:
  lr: 0.032
partition:
  column: role
task:
  context: 32
  test_samples: 1024
  model:
    layers: 2
    width: 48
cost:
  average: fastest
