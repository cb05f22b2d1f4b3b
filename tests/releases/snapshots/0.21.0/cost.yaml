# Measured 2027-01-09 by experiments.calibrate: 2 processes, 2 cores here.
# Steps of DPSGD on quadratic; seconds, and bytes per second.
_target_: gossip.Cost
work:
  _target_: gossip.work.Constant
  seconds:
  - 0.0011676090980294177
  - 0.00021905472865120631
links:
  _target_: gossip.Links
  latency: 0.0018273067498739692
  bandwidth: .inf
  nic: 91717455.23214708
  crowding: 0.0
  burst: 201930.33138200498
  per_message: 0.0
  handshake: true
average: ring
