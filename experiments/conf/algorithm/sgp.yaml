_target_: gossip.SGP
optimizer: ${optimizer}
message_dtype: null  # bfloat16 or float16 for 16-bit messages
