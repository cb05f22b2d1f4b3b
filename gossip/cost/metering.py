"""Lists the messages of the all-reduce algorithm that a cost model has timed, so that a run's bits match its seconds.

An algorithm with `by="ring"` lets `Cost.average` choose the all-reduce. The network meters a ring, and a `Watch` then replaces
the ring's messages by the ones from this module.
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
    """Return the messages that local workers send to average d elements, with sizes in elements. `paths` is for "graph"."""
    if paths is not None:
        return _select_local_messages(hosted, paths.sum(d, itemsize))
    if way == "server":
        return _to_server(hosted, np.full(n, d))
    return sum_edges(hosted, n, d, itemsize, way)


@lru_cache(maxsize=16)
def make_gather_edges(hosted: Hosted, way: str, paths: Paths | None, bits: tuple[float, ...]) -> Edges:
    """Return the messages that local workers send in an all-gather of `bits[i]` bits from each worker i, with sizes in bits."""
    worker_bits = np.array(bits)
    if paths is not None:
        return _select_local_messages(hosted, paths.gather(worker_bits))
    if way == "server":
        return _to_server(hosted, worker_bits)
    return gather_edges(
        torch.tensor(hosted), len(worker_bits), torch.from_numpy(worker_bits[list(hosted)]).round().long(), way
    )


@lru_cache(maxsize=16)
def make_hop_edges(hosted: Hosted, paths: Paths, hop: Hop, bits: tuple[float, ...]) -> Edges:
    """Return the messages that local workers send in one hop of a compressed average along a graph, with sizes in bits.

    `bits` holds the mean size of each worker's segments.
    """
    return _select_local_messages(hosted, paths.hop(np.array(bits), hop.capacity, hop.second))


def _to_server(hosted: Hosted, sizes: np.ndarray) -> Edges:
    """Return the local workers' messages to a parameter server, as self-loops, because the server has no worker id."""
    workers = np.arange(len(sizes))
    return _select_local_messages(hosted, [Messages(workers, workers, sizes)])


def _select_local_messages(hosted: Hosted, steps: Sequence[Messages]) -> Edges:
    messages = np.concatenate([np.empty((3, 0)), *(np.stack(step) for step in steps)], 1).round().astype(np.int64)
    source, target, size = torch.from_numpy(messages[:, np.isin(messages[0], hosted)])
    return Edges(source, target, size)
