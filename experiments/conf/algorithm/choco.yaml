_target_: gossip.Choco
optimizer: ${optimizer}
compressor: ${compressor}
gamma: null  # the consensus step size; null: the compressor's default; auto: search for a stable one
offload: false  # true: keep the state that only exchanges need in host memory, not on the GPU
