# What `gossip-sgd calibrate` has measured.
_target_: experiments.calibrate.read
path: ???
