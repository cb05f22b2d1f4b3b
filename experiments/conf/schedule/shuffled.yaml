_target_: graphs.shuffled  # the workers are permuted after every period
schedule:
  _target_: graphs.one_peer_exponential
  n: ${n}
seed: ${seed}
