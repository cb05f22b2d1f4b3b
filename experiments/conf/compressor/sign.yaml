_target_: gossip.Sign
bucket: null  # how many coordinates share a scale; null: all. For neural networks, choose compressor=block_sign
