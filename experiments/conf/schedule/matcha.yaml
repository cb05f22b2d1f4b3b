_target_: graphs.matcha
topology: ${topology}
budget: 0.5  # the mean fraction of the matchings that a round uses
seed: ${seed}
