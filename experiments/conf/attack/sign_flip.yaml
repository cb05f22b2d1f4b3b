# Attackers flip the sign of their messages, and scale them.
_target_: gossip.attacks.SignFlip
workers: [0]  # who attacks
scale: 1.0
