# @package _global_
# Epidemic learning: D-PSGD on a random graph that is drawn anew in every round (de Vos et al. 2023, arXiv 2310.01972).
defaults:
  - override /algorithm: dpsgd
  - override /schedule: epidemic
recipe: epidemic
optimizer:
  lr: 0.8  # that of recipe=dpsgd
