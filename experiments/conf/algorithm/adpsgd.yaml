# AD-PSGD: chooses clock=asynchronous (virtual time), or with launch=workers clock=live (real time).
_target_: experiments.runners.protocol.adpsgd
optimizer: ${optimizer}
message_dtype: null  # bfloat16 or float16 for 16-bit messages
