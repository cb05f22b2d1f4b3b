# Measured 2026-12-28 by experiments.calibrate: 2 processes, 2 cores here.
# Steps of DPSGD on quadratic; seconds, and bytes per second.
_target_: gossip.Cost
work:
  _target_: gossip.work.Constant
  seconds: 0.0010479321795236272
links:
  _target_: gossip.Links
  latency: 0.00025459400001182075
  bandwidth: .inf
  nic: 81142412.13692196
  crowding: 0.0
  burst: 0.0
  per_message: 0.00016786050002792763
  handshake: true
average: ring
