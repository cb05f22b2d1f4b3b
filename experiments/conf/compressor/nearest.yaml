_target_: gossip.NearestRounding
bits: 2      # or 3, 4
bucket: 256  # how many coordinates share a scale
