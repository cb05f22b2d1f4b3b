# @package _global_
# AD-PSGD as real workers run it: nobody waits for a reply. It has the learning rate of recipe=dpsgd, and no final gossip rounds.
defaults:
  - override /algorithm: adpsgd
  - override /clock: live
recipe: adpsgd_live
optimizer:
  lr: 0.8
clock:
  consensus: 0
