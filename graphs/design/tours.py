"""Rings for links: a short round trip by Christofides' algorithm, improved by 2-opt and or-opt.

Marfoq et al. 2020, arXiv 2010.12229; Christofides 1976; Or 1976.
"""

from functools import partial
from typing import Any

import numpy as np

from graphs.analysis.max_plus import cycle_time
from graphs.design.hosts import host_count, mean_delays, message_delays, topology
from graphs.links import Links
from graphs.topology import Topology


def ring(
    links: Links,
    bytes: Any,
    compute: Any = 0.0,
    *,
    directed: bool = True,
    pipelined: bool = False,
    n: int | None = None,
) -> Topology:
    """A ring through all hosts with a short cycle time: each sends only to the next, or in both directions.

    A round of a directed ring takes the mean of its delays, but at least the time in which its slowest host sends. So the
    function searches for the shortest tour over all links, and then over the links below a limit on the delay, which it chooses
    by bisection. It tries both directions. Use the weights `graphs.uniform` for a directed ring, and `graphs.metropolis` for an
    undirected one.

    Args:
        links, bytes, compute, n: as for `spanning_tree`.
        directed: whether messages go in one direction only.
        pipelined: see `graphs.cycle_time`; then only the mean counts, as in the paper.

    >>> from graphs import cycle_time, fibre, gaia, ring as by_number
    >>> links = fibre(gaia())
    >>> designed, naive = ring(links, 0), by_number(11, directed=True)
    >>> [round(cycle_time(g, links, 0), 4) for g in (designed, naive)]
    [0.0257, 0.03]
    """
    n = host_count(links, compute, n)
    d = message_delays(links, n, bytes, compute)
    slow = _sending_times(links, d) if directed else mean_delays(d)
    if n < 3:
        return topology([(i, (i + 1) % n) for i in range(n) if n > 1], links, n, directed)
    best: tuple[float, Topology | None] = (np.inf, None)

    def try_limit(limit: float) -> bool:
        """Try the best ring without links slower than `limit`. True if one link, not the mean, decides its cycle time."""
        nonlocal best
        cost = np.where(slow > limit * (1 + 1e-12), penalty, 0.0) + np.minimum(d, penalty)
        tour = kicked(min((improved(tour, cost) for tour in (start, start[::-1])), key=partial(length, cost)), cost)
        steps = tour, np.roll(tour, -1)
        if np.isfinite(slow[steps]).all():
            graph = topology(np.stack(steps, 1), links, n, directed)
            tau = cycle_time(graph, links, bytes, compute, pipelined=pipelined)
            best = min(best, (tau, graph), key=lambda pair: pair[0])
        return bool(slow[steps].max() > d[steps].mean() and slow[steps].max() <= limit * (1 + 1e-12))

    penalty = 10 * n * d[np.isfinite(d)].max() or 1.0
    start = christofides(np.minimum((d + d.T) / 2, penalty))
    limits = np.unique(slow[np.isfinite(slow)])
    low, high = 0, len(limits) - 1
    continuing = try_limit(limits[high]) and not (pipelined and directed)
    while continuing and low < high:
        middle = (low + high) // 2
        if try_limit(limits[middle]):
            high = middle
        else:
            low = middle + 1
    if best[1] is None:
        raise ValueError(
            f"No ring through all {n} hosts was found along the links. Some hosts have too few of them. Take spanning_tree."
        )
    return best[1]


def _sending_times(links: Links, d: np.ndarray) -> np.ndarray:
    """(n, n) seconds from the start of i's round until its message to j has left: the message delays d without the latency."""
    latency = links.of(*np.divmod(np.arange(d.size), len(d)))[0].reshape(d.shape)
    return d - np.where(np.isfinite(latency), latency, 0.0)


def christofides(weight: np.ndarray) -> np.ndarray:
    """A round trip: spanning tree, matching of its odd nodes, Euler circuit with shortcuts; at most 1.5 times the shortest
    where the weights are a metric."""
    import networkx as nx

    graph = nx.from_numpy_array(weight + (1e-12 * weight.max() or 1.0))  # networkx reads a weight of 0 as no edge
    graph.remove_edges_from([(i, i) for i in range(len(weight))])
    return np.array(nx.approximation.christofides(graph)[:-1])


def improved(tour: np.ndarray, cost: np.ndarray) -> np.ndarray:
    """The round trip after the best 2-opt and or-opt moves, one after the other, until none makes it shorter.

    2-opt reverses a part; or-opt moves up to three successive hosts to another place. Costs may differ by direction.
    """
    n, tour = len(tour), np.array(tour)
    places = np.arange(n)
    tiny = 1e-12 * length(cost, tour)
    while True:
        gains = [_reversal_costs(tour, cost)] + [_move_costs(tour, cost, size) for size in (1, 2, 3) if size < n - 1]
        kind = int(np.argmin([gain.min() for gain in gains]))
        if not gains[kind].min() < -tiny:
            return tour
        a, b = (int(k) for k in np.unravel_index(np.argmin(gains[kind]), gains[kind].shape))
        if kind == 0:
            tour = np.where((places >= a) & (places <= b), tour[np.clip(a + b - places, 0, n - 1)], tour)
        else:
            tour = np.roll(tour, -a)
            tour = np.concatenate([tour[kind : kind + b + 1], tour[:kind], tour[kind + b + 1 :]])


def length(cost: np.ndarray, tour: np.ndarray) -> float:
    """The total cost of a round trip."""
    return float(cost[tour, np.roll(tour, -1)].sum())


def kicked(tour: np.ndarray, cost: np.ndarray, kicks: int = 20) -> np.ndarray:
    """The shortest of some round trips, each improved after swapping two parts of the shortest so far."""
    draw = np.random.RandomState(0)
    for _ in range(kicks if len(tour) > 4 else 0):
        a, b, c = np.sort(draw.choice(len(tour) - 1, 3, replace=False)) + 1
        other = improved(np.concatenate([tour[:a], tour[b:c], tour[a:b], tour[c:]]), cost)
        tour = min(tour, other, key=partial(length, cost))
    return tour


def _reversal_costs(tour: np.ndarray, cost: np.ndarray) -> np.ndarray:
    """(n, n) the extra cost of visiting places a to b of the tour in reverse."""
    before, after = np.roll(tour, 1), np.roll(tour, -1)
    forward, backward = cost[tour, after], cost[after, tour]
    reversed_before = np.concatenate([[0.0], np.cumsum(backward - forward)[:-1]])  # the sum up to each place
    change = cost[np.ix_(before, tour)] + cost[np.ix_(tour, after)] + reversed_before - reversed_before[:, None]
    change -= cost[before, tour][:, None] + forward
    change[np.tril_indices(len(tour))] = np.inf
    change[0, -1] = np.inf  # the whole tour
    return change


def _move_costs(tour: np.ndarray, cost: np.ndarray, size: int) -> np.ndarray:
    """(n, n − size − 1) the extra cost of moving the `size` hosts from place a on behind the next b + 1 hosts."""
    n = len(tour)
    a = np.arange(n)[:, None]
    last = (a + size + np.arange(n - size - 1)) % n  # of the hosts that then come before them
    first, end, head, before = tour[a], tour[(a + size - 1) % n], tour[(a + size) % n], tour[a - 1]
    there, behind = tour[last], tour[(last + 1) % n]
    return (
        cost[before, head] + cost[there, first] + cost[end, behind]
        - cost[before, first] - cost[end, head] - cost[there, behind]
    )  # fmt: skip
