# Attackers send −ε times the mean of the target and its honest neighbours.
_target_: gossip.attacks.InnerProduct
workers: [0]  # who attacks
epsilon: 0.1
