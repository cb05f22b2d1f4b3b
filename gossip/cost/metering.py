"""The messages of an average by the way that a cost model has timed, so that a run's seconds and bits belong together.

An algorithm with `by="ring"` leaves the way to `Cost.average`. The network meters the ring, and a `Watch` then exchanges those
messages for the ones from here.
"""

from collections.abc import Sequence
from functools import lru_cache

import numpy as np
import torch

from gossip.network.meter import gather_edges, sum_edges
from gossip.network.paths import Messages, Paths
from gossip.network.routing import Edges, Hop

Hosted = tuple[int, ...]  # the workers of this process; only what they send is counted


@lru_cache(maxsize=16)  # the meter adds up equal objects at no cost
def make_sum_edges(hosted: Hosted, n: int, way: str, paths: Paths | None, d: int, itemsize: int) -> Edges:
    """The messages of an average of d numbers, in numbers. `paths` are those of the way "graph"."""
    if paths is not None:
        return _select(hosted, paths.sum(d, itemsize))
    if way == "server":
        return _to_server(hosted, np.full(n, d))
    return sum_edges(hosted, n, d, itemsize, way)


@lru_cache(maxsize=16)
def make_gather_edges(hosted: Hosted, way: str, paths: Paths | None, bits: tuple[float, ...]) -> Edges:
    """The messages of an all-gather to which each worker contributes so many bits, in bits."""
    own = np.array(bits)
    if paths is not None:
        return _select(hosted, paths.gather(own))
    if way == "server":
        return _to_server(hosted, own)
    return gather_edges(torch.tensor(hosted), len(own), torch.from_numpy(own[list(hosted)]).round().long(), way)


@lru_cache(maxsize=16)
def make_hop_edges(hosted: Hosted, paths: Paths, hop: Hop, bits: tuple[float, ...]) -> Edges:
    """The messages of a hop of a compressed average along a graph, in bits. `bits` is the mean of each worker's segments."""
    return _select(hosted, paths.hop(np.array(bits), hop.capacity, hop.second))


def _to_server(hosted: Hosted, sizes: np.ndarray) -> Edges:
    """The server is no worker, so each message to it is counted on the edge from its sender to itself."""
    workers = np.arange(len(sizes))
    return _select(hosted, [Messages(workers, workers, sizes)])


def _select(hosted: Hosted, steps: Sequence[Messages]) -> Edges:
    messages = np.concatenate([np.empty((3, 0)), *(np.stack(step) for step in steps)], 1).round().astype(np.int64)
    source, target, size = torch.from_numpy(messages[:, np.isin(messages[0], hosted)])
    return Edges(source, target, size)
