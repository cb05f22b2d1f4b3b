# A split that was written by gossip-sgd data save=FILE, or by hand
_target_: experiments.data.split_file.load
_partial_: true
path: ???
