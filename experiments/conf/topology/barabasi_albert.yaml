_target_: graphs.barabasi_albert
n: ${n}
links: 2  # the number of edges that each new worker adds
seed: ${oc.select:seed,0}  # selects the random graph; by default the run's seed
