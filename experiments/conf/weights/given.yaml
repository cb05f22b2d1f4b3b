# The weights in the topology's file: a mixing matrix, or a column or attribute named weight.
_target_: graphs.given
topology: ${topology}
