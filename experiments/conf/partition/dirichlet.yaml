_target_: experiments.data.partition.dirichlet
_partial_: true
alpha: 0.1
min_size: 1
column: null  # a column of the task, such as category, whose values take the place of the labels
