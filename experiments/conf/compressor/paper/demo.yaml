# DeMo's default: the largest 32 of every 4,096 coordinates.
_target_: gossip.TopK
ratio: 0.0078125
indices: auto
chunk: 4096
