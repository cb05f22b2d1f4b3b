# Measured 2026-12-26 by experiments.calibrate: 2 processes, 2 cores here.
# Steps of DPSGD on quadratic; seconds, and bytes per second.
_target_: gossip.Cost
work:
  _target_: gossip.work.Constant
  seconds:
  - 0.0002762299411770413
  - 0.00018569762353041263
links:
  _target_: gossip.Links
  latency: 0.0032037230000128147
  bandwidth: .inf
  nic: 45027303.43106251
  crowding: 0.0
  burst: 203983.0902473468
  per_message: 0.0
  handshake: true
average: ring
