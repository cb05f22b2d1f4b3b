_target_: gossip.PerLayer
compressor:
  _target_: gossip.TopK
  ratio: 0.01
small:
  _target_: gossip.Identity
below: 128
layout: null  # null: the layout of the model's parameters
