_target_: graphs.watts_strogatz
n: ${n}
degree: 4  # the number of neighbours on the ring, before rewiring
p: 0.1  # the probability that an edge is rewired
seed: ${oc.select:seed,0}  # selects the random graph; by default the run's seed
