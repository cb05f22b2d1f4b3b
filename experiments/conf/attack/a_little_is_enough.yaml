# Attackers send the mean of the target and its honest neighbours, minus z standard deviations.
_target_: gossip.attacks.ALittleIsEnough
workers: [0]  # the ids of the attacking workers
z: null  # the number of standard deviations; null: the value of the paper
