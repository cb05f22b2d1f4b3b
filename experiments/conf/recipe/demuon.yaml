# @package _global_
# DeMuon: Muon along the tracked momentum (He et al. 2025, arXiv 2510.01377), here with MoTEF's compression and with overlap.
# optimizer.lr multiplies both learning rates. They suit study=benchmark with topology=hypercube accumulate=2, and are safe on a ring.
# The recipe differs from the paper in three ways:
# - It sends differences in 4 bits, as MoTEF does, and therefore needs a fixed, symmetric W. The paper does not compress.
# - It communicates once per step, with BEER's overlapped update. The paper averages the momentum before the step, and the
#   models after it.
# - Muon, with weight decay, steps only the hidden matrices. AdamW steps the other parameters along the tracked momentum.
defaults:
  - override /algorithm: beer
  - override /compressor: nearest
  - override /optimizer: muon_batched
recipe: demuon
overlap: 1
compressor:
  bits: 4
algorithm:
  gamma: 1.0
  momentum: 0.15
optimizer:
  lr: 1.0
  matrices:
    lr: 0.05
    momentum: 0.0  # Muon's own momentum is off, because the algorithm has one
    weight_decay: 0.03
  others:
    lr: 0.004
