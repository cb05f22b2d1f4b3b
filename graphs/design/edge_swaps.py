"""A local search over edges: the graph on which disagreement shrinks fastest per second, not per round."""

import math
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, NamedTuple

import numpy as np

from graphs.analysis.max_plus import Delays, cycle_time
from graphs.analysis.predict import contraction
from graphs.design.hosts import PerHost, checked_graph, host_count, mean_delays, message_delays, topology
from graphs.design.tours import ring
from graphs.design.trees import bottleneck_tree, spanning_tree
from graphs.links import Links
from graphs.mixing.schedules import as_schedule
from graphs.topology import Topology

STAGES = ((16, 4), (6, 16), (3, 200))  # per stage: (graphs to keep, batches of changes to try on each)
PATIENCE = 20  # batches without an improvement, after which the search ends
SHORTEST = 1e-12  # lower bound on the seconds per round, which would be 0 without latency and bytes
ENOUGH = 1.0  # cap on −log ρ per round; stochastic gradients gain nothing from faster consensus


def consensus_rate(mixing: Any, links: Links, bytes: PerHost, compute: PerHost = 0.0) -> float:
    """Return the consensus rate per second, min(1, −log ρ)/τ. The disagreement shrinks by a factor of e in 1/rate seconds.

    ρ is the factor per round (`graphs.contraction`; a topology gets its default weights), and τ the seconds per round
    (`graphs.cycle_time`). A ρ below 1/e counts as 1/e, because agreement closer than the noise of one step gains nothing.

    >>> from graphs import Links, complete, ring
    >>> links = Links(latency=0.01, nic=1e8)  # 10 ms and 10 ms for each megabyte that a host sends
    >>> [round(consensus_rate(g, links, 1e6), 2) for g in (ring(16), complete(16))]
    [1.74, 6.25]
    """
    rho = contraction(as_schedule(mixing))
    return min(ENOUGH, -math.log(max(rho, 1e-300))) / max(cycle_time(mixing, links, bytes, compute), SHORTEST)


def search(
    links: Links,
    bytes: PerHost,
    compute: PerHost = 0.0,
    *,
    start: Topology | None = None,
    seed: int = 0,
    n: int | None = None,
) -> Topology:
    """Search for an undirected graph with a high `consensus_rate`, by adding, removing and swapping edges.

    The search starts from the best of several designs (trees, rings, fastest links, expanders), and changes the graph for as long
    as that helps. It mostly adds edges between the hosts that agree most slowly, according to the eigenvector that determines ρ.
    It removes the slowest and the least useful edges.

    Args:
        links, bytes, compute, n: as for `spanning_tree`.
        start: the graph to start from instead. It must be connected and use only existing links.
        seed: the random seed.

    >>> from graphs import fibre, gaia, ring
    >>> links = fibre(gaia(), bandwidth=125e6, nic=125e6)
    >>> graph = search(links, 5e6, 0.025)
    >>> consensus_rate(graph, links, 5e6, 0.025) > 1.5 * consensus_rate(ring(11), links, 5e6, 0.025)
    True
    """
    n = host_count(links, compute, n)
    if n < 3:
        return spanning_tree(links, bytes, compute, n=n)
    weight = np.maximum(mean_delays(message_delays(links, n, bytes, compute)), SHORTEST)
    rng = np.random.RandomState(seed)
    score = _Score(Delays(links, n, bytes, compute))
    if start is not None:
        candidates = [_adjacency(checked_graph("start", start, links, n))]
    else:
        candidates = list(_initial_graphs(links, bytes, compute, weight, rng))
    rates = [score(A[None])[0] for A in candidates]
    for graph_count, batches in STAGES:
        best = np.argsort(-np.array(rates), kind="stable")[:graph_count]
        improved = [_hill_climb(candidates[k], score, weight, rng, batches) for k in best]
        candidates = [A for A, _ in improved]
        rates = [rate for _, rate in improved]
    A = candidates[int(np.argmax(rates))]
    return topology(np.argwhere(np.triu(A)), links, n)


def _hill_climb(
    A: np.ndarray, score: "_Score", weight: np.ndarray, rng: np.random.RandomState, batches: int
) -> tuple[np.ndarray, float]:
    """Improve the graph A greedily with batches of random changes, and return the result with its consensus rate.

    It stops after `batches` batches, or after `PATIENCE` in a row without an improvement.
    """
    rate = score(A[None])[0]
    idle = 0
    ranked = _rank_edges(A, weight)
    for _ in range(batches):
        changed = _propose_changes(A, ranked, weight, rng)
        rates = score(changed)
        best = int(np.argmax(rates))
        idle += 1
        if rates[best] > rate * (1 + 1e-6):
            A = changed[best]
            rate = rates[best]
            idle = 0
            ranked = _rank_edges(A, weight)
        elif idle == PATIENCE:
            break
    return A, rate


class _Score:
    """Estimates the (m,) consensus rates of a batch of (m, n, n) undirected graphs with Metropolis weights.

    The cycle time is that of the slowest worker or pair. This is exact if both directions of each link take equally long,
    else a lower bound. It is a hundred times as fast as the exact computation.
    """

    def __init__(self, delays: Delays) -> None:
        self.delays = delays

    def __call__(self, A: np.ndarray) -> np.ndarray:
        values = np.linalg.eigvalsh(_metropolis(A))
        rho = np.maximum(values[:, -2], -values[:, 0])
        rate_per_round = np.minimum(ENOUGH, -np.log(np.clip(rho, 1e-300, 1.0)))
        return rate_per_round / np.array([self.seconds(graph) for graph in A])

    def seconds(self, A: np.ndarray) -> float:
        i, j, d = self.delays(*np.nonzero(A))
        D = np.full(A.shape, -np.inf)
        np.maximum.at(D.reshape(-1), i * len(A) + j, d)  # several times as fast as with two indices
        return max(float((D + D.T).max() / 2), SHORTEST)


def _metropolis(A: np.ndarray) -> np.ndarray:
    """Compute dense Metropolis weights for (…, n, n) undirected graphs. Unlike `graphs.metropolis`, it takes batches."""
    degree = A.sum(-1)
    i = np.arange(A.shape[-1])
    W = A / (1.0 + np.maximum(degree[..., :, None], degree[..., None, :]))
    W[..., i, i] = 1 - W.sum(-1)
    return W


def _adjacency(graph: Topology) -> np.ndarray:
    A = np.zeros((graph.n, graph.n), dtype=bool)
    A[tuple(graph.edge_index.numpy())] = True
    return A | A.T


def _initial_graphs(
    links: Links, bytes: PerHost, compute: PerHost, weight: np.ndarray, rng: np.random.RandomState
) -> Iterator[np.ndarray]:
    """Yield the search's starting adjacency matrices: two trees, a ring, and random graphs of various degrees and delays."""
    n = len(weight)
    tree = _adjacency(spanning_tree(links, bytes, compute, n=n))
    yield tree
    yield _adjacency(bottleneck_tree(links, bytes, compute, n=n))
    with suppress(ValueError):  # the links allow no ring
        yield _adjacency(ring(links, bytes, compute, directed=False, n=n))
    linked = np.isfinite(weight)
    for quantile in (0.1, 0.2, 0.35, 0.5, 0.75, 1.0):
        near = linked & (weight <= np.quantile(weight[linked], quantile))
        yield near | tree
        A = tree.copy()
        degree = 0
        while degree < min(24, n - 2):  # each pass adds a random matching
            i, j = np.nonzero(np.triu(near & ~A))
            free = np.ones(n, dtype=bool)
            for e in rng.permutation(len(i)):
                if free[i[e]] and free[j[e]]:
                    free[i[e]] = free[j[e]] = False
                    A[i[e], j[e]] = A[j[e], i[e]] = True
            degree += 1
            if degree in (2, 3, 4, 6, 8, 12, 16, 24):
                yield A.copy()


class _RankedEdges(NamedTuple):
    """The missing, the slowest and the least useful edges, each as (m, 2) pairs with the most promising change first."""

    missing: np.ndarray
    slow: np.ndarray
    useless: np.ndarray


def _rank_edges(A: np.ndarray, weight: np.ndarray) -> _RankedEdges:
    values, vectors = np.linalg.eigh(_metropolis(A))
    if values[-2] >= -values[0]:
        disagreement = np.abs(vectors[:, -2, None] - vectors[:, -2])  # an edge shrinks λ₂ by (v_i − v_j)²
    else:
        disagreement = np.abs(vectors[:, 0, None] + vectors[:, 0])
    i, j = np.nonzero(np.triu(~A & np.isfinite(weight), 1))
    missing = np.stack([i, j], 1)[np.argsort(-disagreement[i, j] / weight[i, j], kind="stable")]
    i, j = np.nonzero(np.triu(A))
    edges = np.stack([i, j], 1)
    slow = np.argsort(-weight[i, j], kind="stable")
    useless = np.argsort(disagreement[i, j], kind="stable")
    return _RankedEdges(missing, edges[slow], edges[useless])


def _propose_changes(A: np.ndarray, ranked: _RankedEdges, weight: np.ndarray, rng: np.random.RandomState) -> np.ndarray:
    """Return 16 random variants of the graph A, in which edges are added, removed, replaced or swapped (a–b, c–d → a–c, b–d)."""

    def pick(edges: np.ndarray) -> np.ndarray:
        return edges[int(len(edges) * rng.random_sample() ** 3)]  # mostly one of the first

    graphs = np.repeat(A[None], 16, 0)
    for k, B in enumerate(graphs):
        if k % 8 == 0:  # replace all edges with at least some delay, because removing only one would not shorten rounds
            a, b = pick(ranked.slow)
            cut = ranked.slow[weight[tuple(ranked.slow.T)] >= weight[a, b]]
            near = ranked.missing[weight[tuple(ranked.missing.T)] < weight[a, b]][: len(cut)]
            change = [*cut, *near]
        elif k % 4 < 2 or not len(ranked.missing):
            a, b = pick(ranked.slow)
            partners = ranked.useless if k % 4 else ranked.slow[::-1]
            c, d = rng.permutation(pick(partners))
            change = [(a, b)]
            if len({a, b, c, d}) == 4 and not (A[a, c] or A[b, d]) and np.isfinite(weight[a, c] + weight[b, d]):
                change += [(c, d), (a, c), (b, d)]
        else:
            change = [pick(ranked.missing), pick(ranked.useless)][: k % 4 - 1]
        for a, b in change:
            B[a, b] = B[b, a] = not B[a, b]  # toggle the edge
    return graphs
