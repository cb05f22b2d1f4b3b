# Attackers add Gaussian noise to their messages.
_target_: gossip.attacks.Noise
workers: [0]  # the ids of the attacking workers
sigma: 1.0  # standard deviation per coordinate
