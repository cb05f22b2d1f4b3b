_target_: experiments.data.feature_skew.by_cluster
_partial_: true
clusters: null  # the number of k-means clusters of the inputs; null: n
