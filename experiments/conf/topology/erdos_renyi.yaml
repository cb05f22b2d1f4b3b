_target_: graphs.erdos_renyi
n: ${n}
p: 0.3
seed: ${oc.select:seed,0}  # selects the random graph; by default the run's seed
