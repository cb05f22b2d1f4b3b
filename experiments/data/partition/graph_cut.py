"""Partitions a graph into balanced parts with few edges between them, by spectral bisection and Kernighan-Lin swaps."""

import torch
from torch import Tensor

import graphs
from graphs import Topology


def cut(graph: Topology, n: int) -> Tensor:
    """Partition a graph into n parts, and return the part (0 … n − 1) of each node, with shape (N,).

    The largest component is bisected recursively, at the median of its Fiedler vector (Pothen, Simon and Liou 1990). Then pairs
    of nodes change sides as long as that removes edges between the halves (Kernighan and Lin 1970). The other components are not
    cut and go to the smallest parts. So the quotient is connected.

    >>> cut(graphs.path(6), 3).tolist()
    [0, 0, 1, 1, 2, 2]
    """
    graph = _undirected(graph)
    largest, *others = sorted(graph.components, key=len, reverse=True)
    if not 1 <= n <= len(largest):
        raise ValueError(
            f"Cannot cut the graph into n={n} parts: its largest component has {len(largest)} nodes, and every part needs "
            "at least one of them. Use fewer workers."
        )
    part = torch.empty(graph.n, dtype=torch.int64)
    for i, nodes in enumerate(_bisect(graph, torch.tensor(largest), n)):
        part[nodes] = i
    sizes = torch.bincount(part[list(largest)], minlength=n)
    for nodes in others:
        smallest = int(sizes.argmin())
        part[list(nodes)] = smallest
        sizes[smallest] += len(nodes)
    return part


def quotient(graph: Topology, part: Tensor) -> Topology:
    """Return the graph whose nodes are the parts. Two parts are neighbours if an edge connects them.

    >>> quotient(graphs.ring(6), torch.tensor([0, 0, 1, 1, 2, 2])) == graphs.ring(3)
    True
    """
    n = int(part.max()) + 1
    a, b = part[graph.edge_index]
    key = (a * n + b)[a != b].unique()
    return _undirected(Topology(n, torch.stack([key // n, key % n])))


def _undirected(graph: Topology) -> Topology:
    """Add the reverse of each edge, because a directed edge such as a citation connects both of its nodes."""
    if not graph.directed:
        return graph
    return Topology(graph.n, torch.cat([graph.edge_index, graph.edge_index.flip(0)], 1).unique(dim=1))


def subgraph(graph: Topology, nodes: Tensor) -> Topology:
    """Return the subgraph induced by `nodes`, renumbered in the given order.

    >>> subgraph(graphs.ring(6), torch.tensor([5, 0, 3])).edge_index.tolist()
    [[0, 1], [1, 0]]
    """
    new_index = torch.full((graph.n,), -1)
    new_index[nodes] = torch.arange(len(nodes))
    edges = new_index[graph.edge_index]
    return Topology(len(nodes), edges[:, (edges >= 0).all(0)])


def _bisect(graph: Topology, nodes: Tensor, n: int) -> list[Tensor]:
    """Split `nodes` into n parts by recursive bisection."""
    from networkx.algorithms.community import kernighan_lin_bisection

    if n == 1:
        return [nodes]
    ordered = _fiedler_order(graph, nodes)
    left = n // 2
    middle = len(ordered) * left // n
    halves = set(range(middle)), set(range(middle, len(ordered)))
    halves = kernighan_lin_bisection(subgraph(graph, ordered).to_networkx(), halves, seed=0)
    a, b = (ordered[sorted(half)] for half in sorted(halves, key=lambda half: (len(half), min(half))))
    return _bisect(graph, a, left) + _bisect(graph, b, n - left)


def _fiedler_order(graph: Topology, nodes: Tensor) -> Tensor:
    """Sort `nodes` by connected component, largest first, and within each component by its Fiedler vector."""
    induced = subgraph(graph, nodes)
    parts = []
    for component in sorted(induced.components, key=len, reverse=True):
        part = torch.tensor(component)
        if len(part) > 2:
            values = graphs.fiedler_vector(subgraph(induced, part)).round(decimals=9)  # so that ties stay ties
            part = part[values.argsort(stable=True, descending=True)]
        parts.append(part)
    return nodes[torch.cat(parts)]
