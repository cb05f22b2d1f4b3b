# Measured 2027-01-03 by experiments.calibrate: 2 processes, 2 cores here.
# Steps of DPSGD on quadratic; seconds, and bytes per second.
_target_: gossip.Cost
work:
  _target_: gossip.work.Constant
  seconds: 0.0001936304469811199
links:
  _target_: gossip.Links
  latency: 0.0021006522500215397
  bandwidth: .inf
  nic: 89027750.19783947
  crowding: 0.0
  burst: 541231.0411016766
  per_message: 0.001270863249942522
  handshake: true
average: ring
