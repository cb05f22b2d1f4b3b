# A worker pauses for `lasting` seconds. A simulation needs a cost for that, such as cost=lan.
_target_: gossip.faults.Pause
worker: 1  # the id of the affected worker
lasting: 5.0  # the length of the pause, in seconds
round: null    # the round of the fault; null: after half of the rounds or of a simulated budget, unless seconds is given
seconds: null  # the time of the fault in real seconds, with launch=workers
