# Measured 2026-12-31 by experiments.calibrate: 2 processes, 2 cores here.
# Steps of DPSGD on quadratic; seconds, and bytes per second.
_target_: gossip.Cost
work:
  _target_: gossip.work.Constant
  seconds:
  - 0.005868778899980498
  - 0.007563255200000185
links:
  _target_: gossip.Links
  latency: 0.0030358655000100043
  bandwidth: .inf
  nic: 18307649.98892075
  crowding: 0.0
  burst: 0.0
  per_message: 0.0
  handshake: true
average: ring
