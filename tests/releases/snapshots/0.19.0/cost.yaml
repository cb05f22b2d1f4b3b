# Measured 2027-01-04 by experiments.calibrate: 2 processes, 2 cores here.
# Steps of DPSGD on quadratic; seconds, and bytes per second.
_target_: gossip.Cost
work:
  _target_: gossip.work.Constant
  seconds: 0.00015577861835314313
links:
  _target_: gossip.Links
  latency: 0.0001433690000069987
  bandwidth: .inf
  nic: 1463798792.0792618
  crowding: 0.0
  burst: 0.0
  per_message: 0.0
  handshake: true
average: ring
