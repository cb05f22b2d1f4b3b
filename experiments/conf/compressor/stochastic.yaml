_target_: gossip.StochasticRounding
bits: 8
bucket: null  # how many coordinates share a minimum and a maximum; null: all
