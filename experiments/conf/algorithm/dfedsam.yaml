_target_: gossip.DFedSAM
optimizer: ${optimizer}
rho: 0.01
