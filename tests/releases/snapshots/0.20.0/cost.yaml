# Measured 2027-01-08 by experiments.calibrate: 2 processes, 2 cores here.
# Steps of DPSGD on quadratic; seconds, and bytes per second.
_target_: gossip.Cost
work:
  _target_: gossip.work.Constant
  seconds: 0.0007977666303433749
links:
  _target_: gossip.Links
  latency: 0.001964825500067491
  bandwidth: .inf
  nic: 62077806.25062703
  crowding: 0.0
  burst: 571542.0230475408
  per_message: 0.0031405715000119017
  handshake: true
average: ring
