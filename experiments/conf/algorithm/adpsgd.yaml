# AD-PSGD. It runs with clock=asynchronous (simulated time), or, if launch=workers is given, with clock=live (real time).
_target_: experiments.runners.protocol.adpsgd
optimizer: ${optimizer}
message_dtype: null  # bfloat16 or float16 for 16-bit messages
