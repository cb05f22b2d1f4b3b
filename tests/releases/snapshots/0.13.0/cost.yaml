# Measured 2027-01-01 by experiments.calibrate: 2 processes, 2 cores here.
# Steps of DPSGD on quadratic; seconds, and bytes per second.
_target_: gossip.Cost
work:
  _target_: gossip.work.Constant
  seconds: 0.0046593613269138405
links:
  _target_: gossip.Links
  latency: 0.0020325824999645192
  bandwidth: .inf
  nic: 19276968.049852654
  crowding: 0.0
  burst: 66378.48741754149
  per_message: 0.0
  handshake: true
average: ring
