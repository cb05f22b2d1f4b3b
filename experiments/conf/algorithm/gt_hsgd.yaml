_target_: gossip.GTHSGD
optimizer: ${optimizer}
beta: 0.1
