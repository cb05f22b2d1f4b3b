# All attackers send what one honest worker sends.
_target_: gossip.attacks.Mimic
workers: [0]  # the ids of the attacking workers
victim: 1  # the honest worker whose messages all attackers copy
