"""Spanning trees that connect all hosts over fast links.

Marfoq et al. 2020, "Throughput-optimal topology design for cross-silo federated learning", arXiv 2010.12229.
"""

from collections.abc import Iterator
from typing import Any

import numpy as np

from graphs.analysis.max_plus import cycle_time
from graphs.design.hosts import PerHost, host_count, mean_delays, message_delays, topology
from graphs.links import Links
from graphs.topology import Topology


def spanning_tree(links: Links, bytes: PerHost, compute: PerHost = 0.0, *, n: int | None = None) -> Topology:
    """Build the minimum spanning tree of the links.

    No undirected graph has a shorter cycle time, unless network cards are the bottleneck.

    The weight of an edge is c + ℓ + M/B, averaged over both directions, with latency ℓ and bandwidth B. If a host's messages
    share a slow network card, use `bottleneck_tree`, which keeps degrees low.

    Args:
        links: the latencies and bandwidths between the hosts.
        bytes: M, the size of a message.
        compute: c, seconds of the local steps of a round; (n,) if hosts differ.
        n: the number of hosts, needed if it cannot be inferred from `links` or `compute`.

    >>> from graphs import fibre, gaia
    >>> tree = spanning_tree(fibre(gaia()), bytes=0)
    >>> tree.messages // 2, tree.degree.max().item()
    (10, 3)
    """
    n = host_count(links, compute, n)
    tree = _minimum_tree(mean_delays(message_delays(links, n, bytes, compute, cards=False)))
    return topology(list(tree.edges()), links, n)


def bottleneck_tree(
    links: Links, bytes: PerHost, compute: PerHost = 0.0, *, pipelined: bool = False, n: int | None = None
) -> Topology:
    """Build a bottleneck spanning tree of degree at most δ, which limits the load on each host's network card.

    Candidates are a path through all hosts, each step at most three edges of the minimum spanning tree (Sekanina 1960), and
    for every δ ≥ 2 the tree of Prim's algorithm with at most δ edges at each host. The candidate of shortest cycle time is
    taken; of equal ones, the one of smallest degree.

    Args:
        links, bytes, compute, n: as for `spanning_tree`.
        pipelined: see `graphs.cycle_time`.

    >>> from graphs import Links
    >>> bottleneck_tree(Links(latency=0.01, nic=1e6), bytes=1e6, n=8).degree.max().item()  # a path
    2
    """
    n = host_count(links, compute, n)
    minimum = _minimum_tree(mean_delays(message_delays(links, n, bytes, compute, cards=False)))
    weight = mean_delays(message_delays(links, n, bytes, compute))
    best = None
    shortest = np.inf
    for pairs in _bounded_trees(minimum, weight):
        tree = topology(pairs, links, n)
        tau = cycle_time(tree, links, bytes, compute, pipelined=pipelined)
        if best is None or tau < shortest * (1 - 1e-12):
            best = tree
            shortest = tau
    assert best is not None
    return best


def _minimum_tree(weight: np.ndarray) -> Any:
    """Return the minimum spanning tree, as a networkx graph."""
    import networkx as nx

    i, j = np.nonzero(np.triu(np.isfinite(weight), 1))
    graph = nx.Graph()
    graph.add_nodes_from(range(len(weight)))
    graph.add_weighted_edges_from(zip(i.tolist(), j.tolist(), weight[i, j].tolist()))
    return nx.minimum_spanning_tree(graph)


def _bounded_trees(tree: Any, weight: np.ndarray) -> Iterator[list[tuple[int, int]]]:
    """Yield candidate trees as edge lists: a path, then Prim's trees of degree at most 2, 3, … until the bound is slack."""
    n = len(weight)
    if n > 2:
        circle = sekanina_circle(tree)
        steps = weight[circle, np.roll(circle, -1)]
        line = np.roll(circle, -1 - int(np.argmax(steps)))  # the slowest step is left out
        if np.isfinite(np.delete(steps, np.argmax(steps))).all():
            yield list(zip(line[:-1].tolist(), line[1:].tolist()))
    for degree in range(2, max(3, n)):
        pairs = _prim(weight, degree)
        if pairs is not None:
            yield pairs
            if np.bincount(np.array(pairs, dtype=np.int64).ravel(), minlength=n).max(initial=0) < degree:
                return


def _prim(weight: np.ndarray, degree: int) -> list[tuple[int, int]] | None:
    """Run Prim's algorithm with at most `degree` neighbours per host. Return the edges, or None if it gets stuck."""
    n = len(weight)
    pairs = []
    free = np.full(n, degree)
    inside = np.zeros(n, dtype=bool)
    inside[0] = True
    # rows are hosts that may take a neighbour, columns those not yet reached
    cost = np.where(inside[:, None], weight, np.inf)
    for _ in range(n - 1):
        i, j = np.unravel_index(np.argmin(cost), cost.shape)
        if not np.isfinite(cost[i, j]):
            return None
        pairs.append((int(i), int(j)))
        free[[i, j]] -= 1
        inside[j] = True
        cost[:, j] = np.inf
        if free[j]:
            cost[j] = np.where(inside, np.inf, weight[j])
        if not free[i]:
            cost[i] = np.inf
    return pairs


def sekanina_circle(tree: Any) -> np.ndarray:
    """Order a tree's nodes in a cycle such that consecutive ones are at most three tree edges apart (Sekanina 1960).

    Nodes at even depth come before their descendants, those at odd depth after them.
    """
    import networkx as nx

    depth = {0: 0}
    order = []
    for u, v, step in nx.dfs_labeled_edges(tree, 0):
        if step == "forward":
            depth[v] = 0 if u == v else depth[u] + 1
        if step == ("reverse" if depth[v] % 2 else "forward"):
            order.append(v)
    return np.array(order)
