"""Schedules of random matchings for given links: in every round some pairs average, mostly those with a fast link."""

import numpy as np

from graphs.design.edge_swaps import consensus_rate
from graphs.design.hosts import PerHost, checked_graph, host_count, mean_delays, message_delays, topology
from graphs.design.trees import spanning_tree
from graphs.links import Links
from graphs.mixing.link_budget import matcha as matcha_on_graph
from graphs.mixing.random_schedules import matchings as random_matchings
from graphs.mixing.schedules import Schedule
from graphs.topology import Topology


def matcha(
    links: Links,
    bytes: PerHost,
    compute: PerHost = 0.0,
    *,
    budget: float | None = None,
    along: Topology | None = None,
    seed: int = 0,
    n: int | None = None,
) -> Schedule:
    """Build a `graphs.matcha` schedule on the underlay or the complete graph, whichever reaches consensus sooner on `links`.

    The paper's budget is 0.5; by default the best of 0.25, 0.5 and 0.75 is taken, by `consensus_rate`.

    Args:
        links, bytes, compute, n: as for `spanning_tree`.
        budget: the fraction of links that is used in a round.
        along: the connected graph from which matchings are taken; by default both are tried.
        seed: the random seed.

    >>> from graphs import fibre, geant40
    >>> links = fibre(geant40(), bandwidth=125e6, nic=1.25e9)
    >>> matcha(links, 5e6, budget=0.5, along=links.underlay).symmetric
    True
    """
    n = host_count(links, compute, n)
    weight = mean_delays(message_delays(links, n, bytes, compute))
    if along is not None:
        candidates = [checked_graph("along", along, links, n)]
    else:
        all_links = topology(np.argwhere(np.isfinite(weight)), links, n)
        candidates = [all_links]
        underlay = links.underlay
        if (
            underlay is not None
            and underlay.n == n
            and not underlay.directed
            and underlay.messages < all_links.messages
        ):
            candidates.append(underlay)
    budgets = (0.25, 0.5, 0.75) if budget is None else (budget,)
    schedules = [matcha_on_graph(graph, fraction, seed) for graph in candidates for fraction in budgets]
    return _fastest_schedule(schedules, links, bytes, compute)


def matchings(links: Links, bytes: PerHost, compute: PerHost = 0.0, *, seed: int = 0, n: int | None = None) -> Schedule:
    """Build a schedule of random maximal matchings that prefers fast links.

    Matchings (`graphs.matchings`) use only links up to some delay. Several limits are tried, from the smallest that
    connects all hosts to the largest delay, and the one of largest `consensus_rate` is taken. After SAPS-PSGD, Tang et
    al. 2020, arXiv 2002.09692.

    Args:
        links, bytes, compute, n: as for `spanning_tree`.
        seed: the random seed.

    >>> from graphs import Links
    >>> near, far = [0.0, 0.001, 0.001, 9.0], [9.0, 0.001, 0.001, 0.0]  # 9 s between hosts 0 and 3
    >>> schedule = matchings(Links(latency=[near, [0.001] * 4, [0.001] * 4, far]), bytes=0)
    >>> any(schedule(k).to_dense()[0, 3] > 0 for k in range(64))
    False
    """
    n = host_count(links, compute, n)
    weight = mean_delays(message_delays(links, n, bytes, compute))
    tree = spanning_tree(links, bytes, compute, n=n).edge_index.numpy()
    slowest_tree_edge = weight[tuple(tree)].max(initial=0.0)
    delays = np.sort(weight[np.isfinite(weight) & (weight >= slowest_tree_edge)])
    limits = [delays[int(fraction * (len(delays) - 1))] for fraction in (0.0, 0.1, 0.2, 0.4, 0.7, 1.0) if len(delays)]
    graphs = [topology(np.argwhere(weight <= limit), links, n) for limit in limits or [0.0]]
    return _fastest_schedule([random_matchings(graph, seed) for graph in dict.fromkeys(graphs)], links, bytes, compute)


def _fastest_schedule(schedules: list[Schedule], links: Links, bytes: PerHost, compute: PerHost) -> Schedule:
    if len(schedules) == 1:
        return schedules[0]
    return max(schedules, key=lambda schedule: consensus_rate(schedule, links, bytes, compute))
