# Measured 2027-01-02 by experiments.calibrate: 2 processes, 2 cores here.
# Steps of DPSGD on quadratic; seconds, and bytes per second.
_target_: gossip.Cost
work:
  _target_: gossip.work.Constant
  seconds: 0.001139895161413176
links:
  _target_: gossip.Links
  latency: 0.0032768419999911202
  bandwidth: .inf
  nic: 76453102.71129812
  crowding: 0.0
  burst: 222833.6195703532
  per_message: 0.0
  handshake: true
average: ring
