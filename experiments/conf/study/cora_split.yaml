# @package _global_
# D-PSGD, CHOCO-SGD and AD-PSGD on Cora, split over a ring of four by METIS and by Dirichlet(0.5). It needs the extra metis.
# gossip-sgd train -m study=cora_split,cora_whole
defaults:
  - override /task: cora
  - override /optimizer: adam
  - override /compressor: block_sign
  - override /partition: dirichlet
study: cora_split
task:
  halo: 0
partition:
  alpha: 0.5
n: 4
rounds: 50
evaluate_every: 50
track: "off"
hydra:
  sweeper:
    params:
      algorithm: dpsgd,choco,adpsgd
      task.split_by: metis,partition
      optimizer.lr: 0.003,0.01,0.03,0.1,0.3,1.0
      seed: range(16000,16005)
