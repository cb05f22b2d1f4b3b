# @package _global_
# CHOCO-SGD against D-PSGD, by rounds and by bits, on a9a, which is downloaded. The gallery of the manual has the figure.
defaults:
  - override /task: logistic
  - override /partition: sorted
  - override /scheduler: inverse_time
study: gallery_bits
task:
  data: a9a
  l2: 0.001
n: 9
batch: 1
rounds: 1000
evaluate_every: 25
evaluate_workers: false
track: "off"
hydra:
  sweeper:
    params:
      recipe: dpsgd,choco_qsgd,choco_topk
      optimizer.lr: 2,4,8,16
      ++algorithm.gamma: 0.1,0.2,0.4,1
      seed: 16000,16001,16002
