# SparseLoCo's default: the largest 128 of every 4,096 coordinates.
_target_: gossip.TopK
ratio: 0.03125
indices: auto
chunk: 4096
