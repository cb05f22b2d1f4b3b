# @package _global_
# MuLoCo with its authors' split: Muon for the hidden matrices, AdamW for the rest (Thérien et al. 2025, arXiv 2505.23725).
# Muon's rate, the local steps and the outer optimizer are those of their example. Tune optimizer.lr and optimizer.others.lr.
defaults:
  - override /algorithm: diloco
  - override /optimizer: muon_hidden
recipe: muloco_hidden
local_steps: 30
algorithm:
  outer:
    momentum: 0.6
