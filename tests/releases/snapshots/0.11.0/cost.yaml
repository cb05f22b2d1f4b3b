# Measured 2026-12-31 by experiments.calibrate: 2 processes, 2 cores here.
# Steps of DPSGD on quadratic; seconds, and bytes per second.
_target_: gossip.Cost
work:
  _target_: gossip.work.Constant
  seconds:
  - 0.0007725018955177313
  - 0.0005926246190434929
links:
  _target_: gossip.Links
  latency: 0.0011861124999654749
  bandwidth: .inf
  nic: 399999999999999.94
  crowding: 0.0
  burst: 0.0
  per_message: 0.0005982655000593695
  handshake: true
average: ring
