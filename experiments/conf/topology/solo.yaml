# No edges: the baseline in which each worker of algorithm=dpsgd trains alone
_target_: graphs.solo
n: ${n}
