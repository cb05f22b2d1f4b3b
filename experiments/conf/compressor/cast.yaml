_target_: gossip.Cast
dtype: bfloat16  # or float16, float8_e4m3fn, float8_e5m2
bucket: 81920    # how many coordinates share a scale, which is a power of two
