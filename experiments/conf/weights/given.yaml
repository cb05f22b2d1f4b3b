# The weights in the topology's file: a mixing matrix, or a column or attribute named weight.
_target_: graphs.given
topology: ${topology}
balance: false  # true: scale rounded rows and columns to sum to 1, also if the algorithm needs only one of them
