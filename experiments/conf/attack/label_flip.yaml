# Attackers train their models on wrong labels.
_target_: gossip.attacks.LabelFlip
workers: [0]  # the ids of the attacking workers
