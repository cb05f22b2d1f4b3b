# Attackers add Gaussian noise to their messages.
_target_: gossip.attacks.Noise
workers: [0]  # who attacks
sigma: 1.0  # standard deviation per coordinate
