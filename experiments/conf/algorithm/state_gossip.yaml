_target_: gossip.StateGossip
optimizer: ${optimizer}
buffers: null  # the optimizer's buffers to average, such as [exp_avg_sq]; {exp_avg: 3} averages it in every third round; null: all
