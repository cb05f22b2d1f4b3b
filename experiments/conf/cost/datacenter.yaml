# Hosts of eight workers with fast links inside. Each host has one network card of 25 Gbit/s to the other hosts.
defaults:
  - work: constant
  - _self_
_target_: gossip.Cost
links:
  _target_: gossip.two_level
  n: ${n}
  per_host: 8
  near: 2e-6    # seconds one way inside a host
  far: 2e-5
  inside: 5e10  # bytes per second inside a host
  nic: 3.125e9
average: ring
processing: 0.0  # processor seconds of an exchange, such as compression; see gossip.measure_processing
relay: true  # false for NCCL, where overlap hides only the first step of an all-reduce
