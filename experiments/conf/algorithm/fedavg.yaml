# FedAvg as published, with a server model.
_target_: gossip.FedAvg
optimizer: ${optimizer}
count: null  # workers that are sampled in a round; null: all
samples: null  # each worker's number of samples, which weights its model in the average; null: from the partition
