"""Assigns the nodes of a graph to workers: by its edges, or by one of the partitions that other tasks apply to samples."""

import logging
from collections.abc import Callable, Sequence
from functools import lru_cache
from textwrap import shorten
from typing import Any

import numpy as np
import torch
from torch import Tensor

from experiments.data.partition import Partition
from experiments.data.partition.graph_cut import cut
from experiments.data.pyg.node_data import get_node_fields
from experiments.data.supervised.splitting import split
from gossip.utils.caveat import Caveat
from graphs import Topology
from graphs.io.convert import join

log = logging.getLogger(__name__)
PartitionFunction = Callable[..., Sequence[Tensor]]
MANY_EDGES = 150_000  # directed edges, from which spectral bisection takes several seconds


def assign_nodes(
    data: Any, graph: Topology, n: int, split_by: str, partition: PartitionFunction | None, seed: int
) -> Tensor:
    """Return the worker of each node, with shape (N,). `Nodes` describes the arguments."""
    if split_by not in ("spectral", "metis", "louvain", "partition"):
        raise ValueError(
            f"split_by must be spectral, metis, louvain or partition, got {split_by!r}. For a Dirichlet split, pass "
            "task.split_by=partition partition=dirichlet."
        )
    if split_by != "partition":
        return _split_by_edges(graph, n, split_by, 0 if split_by == "spectral" else seed).clone()
    if not callable(partition):
        raise ValueError(
            f"split_by=partition needs a function, such as partition=partial(dirichlet, alpha=0.5), got {partition!r}."
        )
    fields = get_node_fields(data)
    columns = {name: values.flatten().cpu().numpy() for name, values in fields.items() if values.numel() == graph.n}
    parts = split(partition, data.y, n, seed, data.x, columns)
    if parts.reshuffle:
        raise ValueError("Nodes stay with their worker, so they cannot be reshuffled. Use partition=iid.")
    part = torch.full((graph.n,), -1)
    for worker, nodes in enumerate(parts):
        part[nodes] = worker
    if missing := int((part < 0).sum()):
        raise ValueError(
            f"The partition leaves out {missing} of {graph.n} nodes. It must assign all nodes, not only the training nodes."
        )
    return part


def read_part(part: Any, nodes: int) -> Tensor:
    """Return the user's assignment of the nodes as a tensor on the CPU."""
    part = part.cpu() if isinstance(part, Tensor) else torch.tensor(np.array(part))
    if part.shape != (nodes,) or (part != part.long()).any():
        raise ValueError(
            f"part must hold an integer, the worker, for each of the {nodes} nodes, got {part.dtype} of shape "
            f"{tuple(part.shape)}."
        )
    return part


def describe_left_out(left_out: Tensor, train_mask: Tensor, n: int) -> Caveat:
    return Caveat(
        f"no worker gets {int(left_out.sum())} of {len(left_out)} nodes, with {int(train_mask[left_out].sum())} of "
        f"{int(train_mask.sum())} training nodes, because their part is not in 0 to {n - 1}. To use all, pass part % n",
        "some nodes belong to no worker",
    )


def report_training_nodes(labels: Sequence[Tensor]) -> str:
    """Format the table of each worker's training labels, and name the workers without any."""
    workers = [i for i, y in enumerate(labels) if len(y)]
    if not workers:
        return "no worker has a training node"
    empty = [str(i) for i, y in enumerate(labels) if not len(y)]
    note = f"{len(empty)} of {len(labels)} workers have no training node: {shorten(', '.join(empty), 200)}"
    joined = torch.cat(list(labels)).cpu()
    parts = torch.arange(len(joined)).split([len(labels[i]) for i in workers])
    return Partition(parts, joined, note if empty else "")._format_table(workers, "training nodes")


def describe_partition(data: Any, graph: Topology, n: int, partition: PartitionFunction) -> dict[str, Any]:
    """Return a partition's name with its numbers, and its parts under one fixed seed. All seeds share this description."""
    name = getattr(getattr(partition, "func", partition), "__name__", "partition")
    keywords = getattr(partition, "keywords", {})
    numbers = [f"{key}={value}" for key, value in keywords.items() if key != "seed" and isinstance(value, int | float)]
    return {"split_by": " ".join([name, *numbers]), "parts": assign_nodes(data, graph, n, "partition", partition, 0)}


@lru_cache(4)  # a task and its topology ask for the same parts
def _split_by_edges(graph: Topology, n: int, method: str, seed: int) -> Tensor:
    if n == 1:
        return torch.zeros(graph.n, dtype=torch.int64)
    if method != "metis" and graph.messages >= MANY_EDGES:
        log.warning(
            "The %s split of %d nodes may take minutes or longer. task.split_by=metis (in Python, split_by='metis') "
            "takes seconds.",
            method,
            graph.n,
        )
    if method == "spectral":
        return cut(graph, n)
    if not 1 <= n <= graph.n:
        raise ValueError(f"Cannot split {graph.n} nodes into n={n} parts. Every worker needs at least one node.")
    if graph.directed:
        graph = join(graph.n, graph.source, graph.target)
    return _metis(graph, n, seed) if method == "metis" else _louvain(graph, n, seed)


def _metis(graph: Topology, n: int, seed: int) -> Tensor:
    try:
        import pymetis
    except ImportError:
        raise ValueError("split_by=metis needs PyMetis, from the extra `metis`: pip install pymetis") from None

    starts = torch.searchsorted(graph.source, torch.arange(graph.n + 1))
    adjacency = pymetis.CSRAdjacency(starts.numpy(), graph.target.numpy())
    options = pymetis.Options(seed=seed % (2**31 - 1) + 1)  # C's generator is the same for the seeds 0 and 1
    # METIS's direct method, its default for more than 8 parts, can leave parts of a small graph empty.
    for recursive in (None, True):
        part = torch.tensor(pymetis.part_graph(n, adjacency, options=options, recursive=recursive).vertex_part)
        if len(part.unique()) == n:
            return part
    raise ValueError(f"METIS leaves some of n={n} workers without any of the {graph.n} nodes. Use fewer workers.")


def _louvain(graph: Topology, n: int, seed: int) -> Tensor:
    """Give each community, largest first, to the smallest part. One above N/n nodes is cut in breadth-first order."""
    import networkx as nx

    network = graph.to_networkx()
    pieces: list[Tensor] = []
    for community in nx.community.louvain_communities(network, seed=seed):
        reached = list(nx.bfs_tree(network.subgraph(community), min(community), sort_neighbors=sorted))
        pieces += torch.tensor(reached + sorted(community.difference(reached))).split(graph.n // n)
    part = torch.empty(graph.n, dtype=torch.int64)
    sizes = [0] * n
    for nodes in sorted(pieces, key=len, reverse=True):
        smallest = sizes.index(min(sizes))
        part[nodes] = smallest
        sizes[smallest] += len(nodes)
    return part
