# @package _global_
# Linear speed-up: the rounds to a target for 1 to 32 workers. The gallery of the manual has the figure.
defaults:
  - override /task: logistic
  - override /partition: iid
study: gallery_speedup
task:
  l2: 0.01
batch: 1
epochs: 2
evaluate_every_epochs: 0.04
evaluate_workers: false
track: "off"
hydra:
  sweeper:
    params:
      n: 1,2,4,8,16,32
      optimizer.lr: 0.1,0.2,0.4,0.8,1.6,3.2,6.4
      seed: 16000,16001,16002,16003
