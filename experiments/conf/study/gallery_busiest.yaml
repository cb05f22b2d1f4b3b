# @package _global_
# A server, D-PSGD and CHOCO-SGD on the Davis graph, by the busiest worker's traffic. The gallery of the manual has the figure.
defaults:
  - override /topology: davis
  - override /partition: iid
study: gallery_busiest
n: 32
batch: 8
validation: 0.2
rounds: 200
evaluate_every: 10
evaluate_also: log
track: "off"
hydra:
  sweeper:
    params:
      recipe: parameter_server,dpsgd,choco_sign
      optimizer.lr: 0.2,0.4,0.8,1.6,3.2
      seed: 16000,16001,16002
