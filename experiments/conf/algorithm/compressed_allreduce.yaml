_target_: gossip.CompressedAllReduce
optimizer: ${optimizer}
compressor: ${compressor}  # nearest with compressor.bits=4 is a good start
ahead: 1.0  # with overlap, gradients arrive late, so they are taken at a model that is extrapolated by this many steps
by: ring  # the all-reduce algorithm: ring, doubling, direct or graph
