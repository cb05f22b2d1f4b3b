_target_: gossip.RobustGossip
optimizer: ${optimizer}
rule: trimmed_mean  # or mean, clip_second, clip_he, clip_plus, gts, median, geometric_median, krum, nearest, ios
byzantine: 1  # how many of a worker's neighbours may be attackers
weight: null  # the largest total weight of attackers in a row of W; null: byzantine times the largest weight of a neighbour
premix: false  # first replace each model by the mean of those nearest to it
