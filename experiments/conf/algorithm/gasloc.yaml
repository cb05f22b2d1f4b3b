# GASLoC as in equation (2) of its paper. recipe=gasloc is a different method, that of the paper's experiments.
_target_: gossip.GASLoC
optimizer: ${optimizer}
outer_lr: 1.0
beta: 0.5  # outer momentum
pull: 1.0  # the gossip step size; with random pairs, keep it below 2 (1 - beta²)
message_dtype: null  # bfloat16 or float16 for 16-bit messages
offload: false  # true: keep the state that only exchanges need in host memory, not on the GPU
