"""Rings for given links: a short travelling-salesman tour by Christofides' algorithm, improved by 2-opt and or-opt.

Marfoq et al. 2020, arXiv 2010.12229; Christofides 1976; Or 1976.
"""

from functools import partial

import numpy as np

from graphs.analysis.max_plus import cycle_time
from graphs.design.hosts import PerHost, host_count, mean_delays, message_delays, topology
from graphs.links import Links
from graphs.topology import Topology


def ring(
    links: Links,
    bytes: PerHost,
    compute: PerHost = 0.0,
    *,
    directed: bool = True,
    pipelined: bool = False,
    n: int | None = None,
) -> Topology:
    """Build a ring through all hosts with a short cycle time: each sends only to the next, or in both directions.

    A round of a directed ring takes the mean of its delays, but at least the time in which its slowest host sends. So the
    function searches for the shortest tour over all links, and then over the links below a limit on the delay, which it chooses
    by bisection. It tries both directions. Use the weights `graphs.uniform` for a directed ring, and `graphs.metropolis` for an
    undirected one.

    Args:
        links, bytes, compute, n: as for `spanning_tree`.
        directed: whether messages go in one direction only.
        pipelined: see `graphs.cycle_time`; if True, only the mean delay matters, as in the paper.

    >>> from graphs import cycle_time, fibre, gaia, ring as by_number
    >>> links = fibre(gaia())
    >>> designed, naive = ring(links, 0), by_number(11, directed=True)
    >>> [round(cycle_time(g, links, 0), 4) for g in (designed, naive)]
    [0.0257, 0.03]
    """
    n = host_count(links, compute, n)
    d = message_delays(links, n, bytes, compute)
    link_seconds = _sending_times(links, d) if directed else mean_delays(d)
    if n < 3:
        return topology([(i, (i + 1) % n) for i in range(n) if n > 1], links, n, directed)
    best: tuple[float, Topology | None] = (np.inf, None)

    def try_limit(limit: float) -> bool:
        """Search for a ring without links slower than `limit`, and update `best`.

        Return whether a lower limit may help: the ring meets this one, and its slowest link exceeds its mean delay.
        """
        nonlocal best
        cost = np.where(link_seconds > limit * (1 + 1e-12), penalty, 0.0) + np.minimum(d, penalty)
        both_directions = [improved(tour, cost) for tour in (start, start[::-1])]
        tour = kicked(min(both_directions, key=partial(length, cost)), cost)
        steps = tour, np.roll(tour, -1)
        if np.isfinite(link_seconds[steps]).all():
            graph = topology(np.stack(steps, 1), links, n, directed)
            tau = cycle_time(graph, links, bytes, compute, pipelined=pipelined)
            best = min(best, (tau, graph), key=lambda pair: pair[0])
        return bool(link_seconds[steps].max() > d[steps].mean() and link_seconds[steps].max() <= limit * (1 + 1e-12))

    penalty = 10 * n * d[np.isfinite(d)].max() or 1.0
    start = christofides(np.minimum((d + d.T) / 2, penalty))
    limits = np.unique(link_seconds[np.isfinite(link_seconds)])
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
            f"No ring through all {n} hosts was found, because some hosts have too few links. Use spanning_tree instead."
        )
    return best[1]


def _sending_times(links: Links, d: np.ndarray) -> np.ndarray:
    """Return the (n, n) seconds from the start of i's round until its message to j has left: the delays d minus latency."""
    latency = links.of(*np.divmod(np.arange(d.size), len(d)))[0].reshape(d.shape)
    return d - np.where(np.isfinite(latency), latency, 0.0)


def christofides(weight: np.ndarray) -> np.ndarray:
    """Find a tour through all nodes with Christofides' algorithm. For metric weights it is at most 1.5 times the shortest.

    It shortcuts an Euler circuit of a spanning tree plus a matching of the tree's odd-degree nodes.
    """
    import networkx as nx

    graph = nx.from_numpy_array(weight + (1e-12 * weight.max() or 1.0))  # networkx reads a weight of 0 as no edge
    graph.remove_edges_from([(i, i) for i in range(len(weight))])
    return np.array(nx.approximation.christofides(graph)[:-1])


def improved(tour: np.ndarray, cost: np.ndarray) -> np.ndarray:
    """Apply the best 2-opt or or-opt move repeatedly until none shortens the tour, and return the result.

    2-opt reverses a part; or-opt moves up to three successive hosts to another place. Costs may differ by direction.
    """
    n = len(tour)
    tour = np.array(tour)
    positions = np.arange(n)
    tolerance = 1e-12 * length(cost, tour)
    while True:
        # Index 0 holds the 2-opt moves, and index k > 0 the or-opt moves of k hosts.
        cost_changes = [_reversal_costs(tour, cost)]
        cost_changes += [_move_costs(tour, cost, size) for size in (1, 2, 3) if size < n - 1]
        kind = int(np.argmin([change.min() for change in cost_changes]))
        if not cost_changes[kind].min() < -tolerance:
            return tour
        a, b = (int(k) for k in np.unravel_index(np.argmin(cost_changes[kind]), cost_changes[kind].shape))
        if kind == 0:
            tour = np.where((positions >= a) & (positions <= b), tour[np.clip(a + b - positions, 0, n - 1)], tour)
        else:
            tour = np.roll(tour, -a)
            tour = np.concatenate([tour[kind : kind + b + 1], tour[:kind], tour[kind + b + 1 :]])


def length(cost: np.ndarray, tour: np.ndarray) -> float:
    """Return the total cost of a closed tour."""
    return float(cost[tour, np.roll(tour, -1)].sum())


def kicked(tour: np.ndarray, cost: np.ndarray, kicks: int = 20) -> np.ndarray:
    """Shorten a tour by iterated local search: `kicks` times, swap two random segments, re-optimise, and keep the better tour."""
    if len(tour) <= 4:
        return tour
    rng = np.random.RandomState(0)
    for _ in range(kicks):
        a, b, c = np.sort(rng.choice(len(tour) - 1, 3, replace=False)) + 1
        other = improved(np.concatenate([tour[:a], tour[b:c], tour[a:b], tour[c:]]), cost)
        tour = min(tour, other, key=partial(length, cost))
    return tour


def _reversal_costs(tour: np.ndarray, cost: np.ndarray) -> np.ndarray:
    """Return the (n, n) cost changes of all 2-opt moves. Entry [a, b] reverses positions a to b of the tour."""
    before = np.roll(tour, 1)
    after = np.roll(tour, -1)
    forward = cost[tour, after]
    backward = cost[after, tour]
    reversed_before = np.concatenate([[0.0], np.cumsum(backward - forward)[:-1]])  # exclusive prefix sums
    change = cost[np.ix_(before, tour)] + cost[np.ix_(tour, after)] + reversed_before - reversed_before[:, None]
    change -= cost[before, tour][:, None] + forward
    change[np.tril_indices(len(tour))] = np.inf
    change[0, -1] = np.inf  # the whole tour
    return change


def _move_costs(tour: np.ndarray, cost: np.ndarray, size: int) -> np.ndarray:
    """Return the (n, n − size − 1) cost changes of all or-opt moves of `size` consecutive hosts.

    Entry [a, b] moves the segment that starts at position a past the next b + 1 hosts.
    """
    n = len(tour)
    a = np.arange(n)[:, None]
    insert_after = (a + size + np.arange(n - size - 1)) % n
    first = tour[a]
    last = tour[(a + size - 1) % n]
    old_next = tour[(a + size) % n]
    old_previous = tour[a - 1]
    new_previous = tour[insert_after]
    new_next = tour[(insert_after + 1) % n]
    return (
        cost[old_previous, old_next] + cost[new_previous, first] + cost[last, new_next]
        - cost[old_previous, first] - cost[last, old_next] - cost[new_previous, new_next]
    )  # fmt: skip
