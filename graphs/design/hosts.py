"""Helpers for all designs: the number of hosts, the delays of messages between them, and the conversion to a topology."""

from typing import Any

import numpy as np
import torch
from numpy.typing import ArrayLike

from graphs.analysis.max_plus import Delays
from graphs.io.convert import as_topology
from graphs.links import FIBRE, Links, routes
from graphs.numbers import worker_count
from graphs.topology import Topology

PerHost = ArrayLike  # one value for all hosts, or one for each


def host_count(links: Links, compute: PerHost = 0.0, n: int | None = None) -> int:
    """Return `n` if given, or else infer the number of hosts from the link tables, the compute times or the underlay."""
    if n is None:
        n = links.n
    if n is None and np.ndim(compute):
        n = np.shape(compute)[0]
    if n is None and links.underlay is not None:
        n = links.underlay.n
    if n is None:
        raise ValueError(
            "Cannot infer the number of hosts, because all links have the same latency and bandwidth. Pass n, for example n=8."
        )
    return worker_count(n)


def message_delays(links: Links, n: int, bytes: PerHost, compute: PerHost = 0.0, cards: bool = True) -> np.ndarray:
    """Return the (n, n) seconds from the start of host i's round until its message reaches j on an otherwise idle network.

    The delay is infinite without a link. If `cards` is false, the limits of the hosts' network cards are ignored. Raises
    `ValueError` if the links do not connect all hosts.
    """
    delays = Delays(links, n, bytes, compute)
    i, j = np.divmod(np.arange(n * n), n)
    latency, rate = links.of(i, j)
    if cards:
        outside = delays.host[i] != delays.host[j]
        rate = np.where(outside, np.minimum(rate, np.minimum(delays.sends[i], delays.receives[j])), rate)
    d = (delays.compute[i] + latency + delays.bytes[i] / rate + 2 * links.per_message).reshape(n, n)
    if links.handshake:
        d = d + latency.reshape(n, n).T
    np.fill_diagonal(d, np.inf)
    _check_connected(d)
    return d


def _check_connected(d: np.ndarray) -> None:
    from scipy.sparse.csgraph import connected_components

    groups, label = connected_components(np.isfinite(d), connection="strong")
    if groups > 1:
        others = np.flatnonzero(label != label[0])
        shown = ", ".join(map(str, others[:8])) + (" …" if len(others) > 8 else "")
        raise ValueError(
            f"The links split the hosts into {groups} components: host 0 has no two-way connection to {shown}. Set a finite "
            "latency in both directions between the components, or remove these hosts."
        )


def mean_delays(d: np.ndarray) -> np.ndarray:
    """Average the (n, n) delays over both directions, which gives the round time of two neighbours that wait for each other.

    Raises `ValueError` if the links that exist in both directions do not connect all hosts.
    """
    mean = (d + d.T) / 2
    _check_connected(mean)
    return mean


def checked_graph(name: str, graph: Topology, links: Links, n: int) -> Topology:
    """Return `graph`, or raise `ValueError` unless it connects all hosts over two-way links. `name` is used in the message."""
    graph = as_topology(graph)
    if graph.n != n or not graph.connected:
        raise ValueError(
            f"{name} has {graph.n} workers in {len(graph.components)} components, but must be a connected graph of all {n} "
            f"hosts. Pass such a graph, or omit {name}."
        )
    source, target = graph.edge_index.numpy()
    links.refuse_gaps(np.concatenate((source, target)), np.concatenate((target, source)))
    return graph


def topology(pairs: Any, links: Links, n: int, directed: bool = False) -> Topology:
    """Build a topology from (E, 2) pairs of hosts, with the names, positions and distances of the links' underlay network.

    Without an underlay, the length of a link is the distance that light travels in fibre during its latency.
    """
    i, j = np.asarray(pairs, dtype=np.int64).reshape(-1, 2).T
    if not directed:
        i, j = np.concatenate([i, j]), np.concatenate([j, i])
    i, j = np.divmod(np.unique(i * n + j), n)
    underlay = links.underlay if links.underlay is not None and links.underlay.n == n else None
    if underlay is None or underlay.lengths is None:
        km = links.of(i, j)[0] * FIBRE
    else:
        km = routes(underlay)[0][i, j]
    return Topology(
        n,
        torch.from_numpy(np.stack([i, j])),
        names=None if underlay is None else underlay.names,
        lengths=torch.from_numpy(km),
        positions=None if underlay is None else underlay.positions,
    )
