_target_: gossip.DPSGD
optimizer: ${optimizer}
message_dtype: null  # bfloat16 or float16 for 16-bit messages
gossip_steps: 1  # exchanges in a round
accelerated: false  # true: accelerated gossip, whose momentum follows from the spectrum of W
