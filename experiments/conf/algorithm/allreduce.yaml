_target_: gossip.AllReduce
optimizer: ${optimizer}
by: ring  # or doubling, direct, server (worker 0); neighbours averages gradients with these only, as GossipGraD in torchdistx
