# Measured 2026-12-30 by experiments.calibrate: 2 processes, 2 cores here.
# Steps of DPSGD on quadratic; seconds, and bytes per second.
_target_: gossip.Cost
work:
  _target_: gossip.work.Constant
  seconds: 0.0003711880322437129
links:
  _target_: gossip.Links
  latency: 0.00020620624991352088
  bandwidth: .inf
  nic: 395305197.35311955
  crowding: 0.0
  burst: 0.0
  per_message: 0.000322657750189137
  handshake: true
average: ring
