# A physical network: messages follow the paths of least latency, and share every line that they cross.
defaults:
  - work: constant
  - _self_
_target_: gossip.Cost
links:
  _target_: experiments.config.network.routed
  topology: ${topology}  # if gossip runs on an overlay, the name of another one; its options are added as +cost.links.year=2010
  path: null             # or a map (.gml, .graphml), or a file of lines, to which the options of cost=links can be added
  n: ${n}
  bandwidth: ${unless:${.path},12.5e6}  # bytes per second of each line, each way; with a path, only where the file has none
  latency: null          # seconds of each line; null: from the file or the kilometres, and 0 without them
average: fastest         # or ring, doubling, direct, graph, server: how averages are timed if the algorithm has by=ring
processing: 0.0  # processor seconds of an exchange, such as compression; see gossip.measure_processing
relay: true  # false for NCCL, where overlap hides only the first step of an average
