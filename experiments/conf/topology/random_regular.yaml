_target_: graphs.random_regular
n: ${n}
degree: 4
seed: ${oc.select:seed,0}  # selects the random graph; by default the run's seed
