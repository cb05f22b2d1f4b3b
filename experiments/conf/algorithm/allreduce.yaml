_target_: gossip.AllReduce
optimizer: ${optimizer}
by: ring  # the all-reduce algorithm: ring, doubling, direct, graph, or server (worker 0 is a parameter server).
          # by=neighbours averages gradients only with the worker's neighbours, as GossipGraD does
message_dtype: null  # bfloat16 or float16 for gradients of 16 bits
