# Measured 2026-12-28 by experiments.calibrate: 2 processes, 2 cores here.
# Steps of DPSGD on quadratic; seconds, and bytes per second.
_target_: gossip.Cost
work:
  _target_: gossip.work.Constant
  seconds:
  - 0.000706923211394714
  - 0.0003758988561568196
links:
  _target_: gossip.Links
  latency: 0.0002853819996744278
  bandwidth: .inf
  nic: 69658930.4993257
  crowding: 0.0
  burst: 161003.34416419754
  per_message: 0.0012844830007452401
  handshake: true
average: ring
