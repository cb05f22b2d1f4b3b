# Measured 2026-12-25 by experiments.calibrate: 2 processes, 2 cores here.
# Steps of DPSGD on quadratic; seconds, and bytes per second.
_target_: gossip.Cost
work:
  _target_: gossip.work.Constant
  seconds: 0.00017994484785343793
links:
  _target_: gossip.Links
  latency: 0.0009041704997798661
  bandwidth: .inf
  nic: 791681486.1352494
  crowding: 0.0
  burst: 0.0
  per_message: 0.0
  handshake: true
average: ring
