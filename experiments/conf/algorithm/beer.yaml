_target_: gossip.BEER
optimizer: ${optimizer}
compressor: ${compressor}
gamma: null  # the consensus step size; null: the compressor's default; auto: search for a stable one
alpha: 1.0  # a value below 1 gives C-GT
momentum: 1.0  # a value below 1 gives MoTEF
