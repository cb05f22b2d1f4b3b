# Measured 2027-01-04 by experiments.calibrate: 2 processes, 2 cores here.
# Steps of DPSGD on quadratic; seconds, and bytes per second.
_target_: gossip.Cost
work:
  _target_: gossip.work.Constant
  seconds:
  - 0.0002501745837632375
  - 0.0015567905624820355
links:
  _target_: gossip.Links
  latency: 0.0019098500000040985
  bandwidth: .inf
  nic: 86951628.08378106
  crowding: 0.0
  burst: 680049.2822466884
  per_message: 0.0032224775000031514
  handshake: true
average: ring
