_target_: gossip.CompressedPushSum
optimizer: ${optimizer}
compressor: ${compressor}
gamma: null  # the consensus step size; null: the compressor's default; auto: search for a stable one
