# Measured 2027-01-01 by experiments.calibrate: 2 processes, 2 cores here.
# Steps of DPSGD on quadratic; seconds, and bytes per second.
_target_: gossip.Cost
work:
  _target_: gossip.work.Constant
  seconds: 0.0014544485165657191
links:
  _target_: gossip.Links
  latency: 0.001152366499979962
  bandwidth: .inf
  nic: 110703966.52159779
  crowding: 0.0
  burst: 0.0
  per_message: 0.0
  handshake: true
average: ring
