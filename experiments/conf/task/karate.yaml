# Node classification. Each worker has a part of the graph, and topology=quotient connects parts that share edges
defaults:
  - model: gcn
  - _self_
_target_: experiments.data.tasks.named_graphs.nodes
data: KarateClub  # the name of the data set in PyTorch Geometric
halo: 1  # hops that a worker sees beyond its part
split_by: spectral  # how the nodes are split: spectral, metis, louvain, or partition, which applies partition=…
edges: simple  # given: the model also gets self-loops, repeated edges and fields such as edge_weight
select_on: test  # validation: tune and Hydra's sweepers choose by the nodes of val_mask
partition: ${partition}
n: ${n}
seed: ${seed}
dtype: ${dtype}
device: ${device}
