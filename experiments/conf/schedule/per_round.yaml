# Applies the rule of weights= to each graph in a file with a stack of matrices, and uses the results in turn.
_target_: experiments.config.network.per_round
_recursive_: false
topology: ${topology}
weights: ${weights}
