# For several faults, give faults=list 'faults.events=[{_target_: gossip.faults.Kill, worker: 1, round: 50}]'
_target_: gossip.Faults
_convert_: all
events: []
