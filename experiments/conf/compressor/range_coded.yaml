_target_: gossip.RangeCoded  # needs the package constriction
compressor:
  _target_: gossip.Compose
  sparsifier:
    _target_: gossip.TopK
    ratio: 0.01
  quantiser:
    _target_: gossip.Sign
