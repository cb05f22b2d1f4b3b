_target_: graphs.geometric
n: ${n}
radius: 0.5  # workers are random points in the unit square, and are linked up to this distance
seed: ${oc.select:seed,0}  # selects the random graph; by default the run's seed
