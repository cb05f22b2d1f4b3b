# All attackers send what one honest worker sends.
_target_: gossip.attacks.Mimic
workers: [0]  # who attacks
victim: 1  # whom all attackers copy
