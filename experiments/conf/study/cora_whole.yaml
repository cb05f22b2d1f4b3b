# @package _global_
# One worker with all of Cora: the baseline of study=cora_split, with the same rates and seeds.
defaults:
  - override /task: cora
  - override /optimizer: adam
  - override /algorithm: allreduce
study: cora_whole
task:
  halo: 0
n: 1
rounds: 50
evaluate_every: 50
track: "off"
hydra:
  sweeper:
    params:
      optimizer.lr: 0.003,0.01,0.03,0.1,0.3,1.0
      seed: range(16000,16005)
