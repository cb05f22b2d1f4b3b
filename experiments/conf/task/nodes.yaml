# Node classification on your own PyTorch Geometric graph; topology=quotient connects the parts that share edges
defaults:
  - model: gcn
  - _self_
_target_: experiments.data.tasks.named_graphs.nodes
data: ???  # file.py:NAME, a Data with x, y, edge_index and train_mask
halo: 1  # hops that a worker sees beyond its part
n: ${n}
seed: ${seed}
dtype: ${dtype}
device: ${device}
