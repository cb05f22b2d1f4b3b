# Measured 2026-12-30 by experiments.calibrate: 2 processes, 2 cores here.
# Steps of DPSGD on quadratic; seconds, and bytes per second.
_target_: gossip.Cost
work:
  _target_: gossip.work.Constant
  seconds:
  - 0.0008103548730168263
  - 0.0003549581798560205
links:
  _target_: gossip.Links
  latency: 0.000424415500006603
  bandwidth: .inf
  nic: 177885576.4382878
  crowding: 0.0
  burst: 0.0
  per_message: 0.0
  handshake: true
average: ring
