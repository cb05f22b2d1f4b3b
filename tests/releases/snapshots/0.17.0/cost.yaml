# Measured 2027-01-03 by experiments.calibrate: 2 processes, 2 cores here.
# Steps of DPSGD on quadratic; seconds, and bytes per second.
_target_: gossip.Cost
work:
  _target_: gossip.work.Constant
  seconds: 0.00013232020334172834
links:
  _target_: gossip.Links
  latency: 0.0003564379999971834
  bandwidth: .inf
  nic: 91000367.03470773
  crowding: 0.0
  burst: 550424.6077151708
  per_message: 0.004323140000010994
  handshake: true
average: ring
