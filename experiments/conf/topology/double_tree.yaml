_target_: graphs.double_tree
n: ${n}
relay: false  # true: the two trees of the RelaySGD paper, whose roots have one child
