_target_: gossip.Choco
optimizer: ${optimizer}
compressor: ${compressor}
gamma: null  # the compressor's start value; auto probes
offload: false  # keep the state of exchanges in host memory
