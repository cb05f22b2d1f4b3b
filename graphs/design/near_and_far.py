"""Two-level graphs: many edges inside clusters of near hosts, few between them, as for data centres."""

from collections.abc import Callable, Iterator, Sequence

import numpy as np

from graphs.design.edge_swaps import consensus_rate
from graphs.design.hosts import PerHost, host_count, mean_delays, message_delays, topology
from graphs.design.tours import improved
from graphs.design.trees import spanning_tree
from graphs.links import Links
from graphs.numbers import whole
from graphs.topologies.families import complete, exponential
from graphs.topology import Topology

MOST_CLUSTERS = 12  # the largest number of clusters that is tried by default


def two_level(
    links: Links,
    bytes: PerHost,
    compute: PerHost = 0.0,
    *,
    clusters: int | Sequence[int] | None = None,
    n: int | None = None,
) -> Topology:
    """Build clusters of nearby hosts, each `complete` or `exponential`, joined into a ring by single edges.

    Hosts are near if c + ℓ + M/B between them is small (average linkage). Each edge between clusters is the fastest one,
    if possible between hosts that have no such edge yet. The number of clusters is the one with the largest
    `consensus_rate`. `graphs.two_level` makes weights for such a graph.

    Args:
        links, bytes, compute, n: as for `spanning_tree`.
        clusters: the number of clusters, or the cluster of each host.

    >>> from graphs import Links
    >>> near, far = [0.0, 0.001, 0.1, 0.1], [0.1, 0.1, 0.001, 0.0]
    >>> graph = two_level(Links(latency=[near, near, far, far]), bytes=0, clusters=2)
    >>> graph.edge_index.T[graph.source < graph.target].tolist()
    [[0, 1], [0, 2], [2, 3]]
    """
    n = host_count(links, compute, n)
    weight = mean_delays(message_delays(links, n, bytes, compute, cards=False))
    tree = spanning_tree(links, bytes, compute, n=n)
    if n < 3:
        return tree
    graphs = []
    for label in _clusterings(weight, clusters):
        between = _inter_cluster_edges(label, weight)
        for dense in (complete, exponential):
            edges = between + _intra_cluster_edges(label, dense)
            graph = topology([(i, j) for i, j in edges if np.isfinite(weight[i, j])], links, n)
            if not graph.connected:  # some pairs of a cluster have no link
                graph = topology(np.concatenate([graph.edge_index.T, tree.edge_index.T]), links, n)
            graphs.append(graph)
    if len(graphs) > 1:
        return max(graphs, key=lambda graph: consensus_rate(graph, links, bytes, compute))
    return graphs[0]


def _clusterings(weight: np.ndarray, clusters: int | Sequence[int] | None) -> Iterator[np.ndarray]:
    """Yield (n,) cluster labels of the hosts: the user's labels, or one clustering for each number of clusters to try."""
    from scipy.cluster.hierarchy import fcluster, linkage

    n = len(weight)
    if clusters is not None and np.ndim(clusters):
        if np.shape(clusters) != (n,):
            raise ValueError(
                f"clusters must be the number of clusters or one label for each of the {n} hosts, got shape {np.shape(clusters)}"
            )
        yield np.unique(np.asarray(clusters), return_inverse=True)[1]
        return
    delays = np.minimum(weight, 10 * weight[np.isfinite(weight)].max())
    merges = linkage(delays[np.triu_indices(n, 1)], "average")
    counts = range(2, min(n - 1, MOST_CLUSTERS) + 1) if clusters is None else [whole("clusters", clusters, 1)]
    for count in counts:
        yield fcluster(merges, count, "maxclust") - 1


def _intra_cluster_edges(label: np.ndarray, dense: Callable[..., Topology]) -> list[tuple[int, int]]:
    """Return the edges that connect the hosts within each cluster as the graph `dense(size)`."""
    edges = []
    for c in range(label.max() + 1):
        members = np.flatnonzero(label == c)
        if len(members) > 1:
            graph = dense(len(members)) if dense is complete else dense(len(members), directed=False)
            edges += [(int(members[i]), int(members[j])) for i, j in graph.edge_index.T.tolist()]
    return edges


def _inter_cluster_edges(label: np.ndarray, weight: np.ndarray) -> list[tuple[int, int]]:
    """Return edges that join the clusters into a short ring, with one edge from each cluster to the next."""
    k = int(label.max()) + 1
    members = [np.flatnonzero(label == c) for c in range(k)]
    delays = np.array([[weight[np.ix_(a, b)].min() for b in members] for a in members])
    finite = np.minimum(delays, 10 * k * weight[np.isfinite(weight)].max())
    np.fill_diagonal(finite, 0.0)
    tour = improved(np.arange(k), finite) if k > 3 else np.arange(k)
    steps = [(tour[c], tour[(c + 1) % k]) for c in range(k if k > 2 else k - 1)]
    used = np.zeros(len(label), dtype=bool)
    edges = []
    for a, b in steps:
        block = weight[np.ix_(members[a], members[b])]
        taken = used[members[a]][:, None] | used[members[b]]
        # Penalise hosts that already have such an edge, to spread these edges over hosts that are fast enough.
        cost = np.where(taken & (block > 0.9 * block.min()), 1.5 * block, block)
        i, j = np.unravel_index(int(np.argmin(cost)), block.shape)
        edges.append((int(members[a][i]), int(members[b][j])))
        used[list(edges[-1])] = True
    return edges
