# The weights in the topology's file: a mixing matrix, or a column or attribute named weight.
_target_: graphs.given
topology: ${topology}
balance: true  # false: correct rounded sums in the rows only, and not in the columns too
