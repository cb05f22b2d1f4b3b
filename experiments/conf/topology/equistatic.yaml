_target_: graphs.equistatic
n: ${n}
seed: ${oc.select:seed,0}  # selects the random graph; by default the run's seed
directed: true  # false: every edge also runs in the opposite direction
degree: null  # the number of random offsets; null: ⌈log₂ n⌉
