_target_: gossip.Sign
bucket: 256  # how many coordinates share a scale
