defaults:
  - override /compressor@_global_.compressor: paper/demo
_target_: gossip.DeMo
optimizer: ${optimizer}  # it gets the signs of the update, so use a small learning rate
compressor: ${compressor}
beta: 0.999
chunk: 64  # the number of elements that are transformed together
accumulate: gradient  # or update: the gradient times the learning rate, as in the authors' code
by: ring  # the all-gather algorithm: ring, doubling, direct or graph
topk: null  # k: use the authors' transform instead of the compressor, and keep k coefficients of each block (they keep 32)
shapes: null  # null: the shapes of the model's parameters
