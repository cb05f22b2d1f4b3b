_target_: gossip.CorrectedChoco
optimizer: ${optimizer}
compressor: ${compressor}
gamma: null  # the consensus step size; null: the compressor's default; auto: search for a stable one
offload: false  # true: keep the state that only exchanges need in host memory, not on the GPU
correction: null  # strength of the drift correction; null: a quarter of the stability limit, at most 0.05
share: null  # the share of the gossip update that enters the momentum; null: four times the default correction
beta: 0.9  # momentum of that share
