_target_: graphs.random_circle
n: ${n}
peers: 2  # 1: random pairs; n - 1 or more: all workers
seed: ${seed}
