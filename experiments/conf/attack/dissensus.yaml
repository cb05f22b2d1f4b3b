# Attackers pull the target away from its honest neighbours.
_target_: gossip.attacks.Dissensus
workers: [0]  # who attacks
epsilon: 1.5
