# @package _global_
# The rounds to a target against the spectral gap, with and without noise and heterogeneity. The gallery of the manual has the figure.
defaults:
  - override /task: random_quadratic
study: gallery_gap
task:
  r0: 10
rounds: 400
evaluate_every: 4
track: "off"
hydra:
  sweeper:
    params:
      task.zeta2: 0,1
      task.sigma: 0,0.6
      topology: path,ring,grid,torus
      optimizer.lr: 0.0125,0.025,0.035,0.05,0.07,0.1,0.14,0.2,0.28,0.4,0.8,1.6,3.2
      seed: 16000,16001,16002
