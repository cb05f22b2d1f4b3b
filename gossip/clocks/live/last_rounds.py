"""The end of a live run: some rounds of synchronous gossip on the remaining edges."""

import math
from typing import Any

import torch
from torch import Tensor

from gossip.clocks.live.edge import MIX, Edge
from graphs import Topology, metropolis, slem


def rounds_needed(topology: Topology) -> int:
    """The number of rounds of Metropolis gossip that reduce disagreement to 1 %, between 2 and 1000."""
    if topology.n == 1:
        return 0
    rate = slem(metropolis(topology))
    rounds = topology.n if rate >= 1 else math.log(0.01) / math.log(max(rate, 1e-9))
    return min(1000, max(2, int(rounds) + 1))


def mix(x: Tensor, edges: list[Edge], rounds: int, lose: Any) -> None:
    """x_i += Σ_j (x_j − x_i) / (1 + max(d_i, d_j)) in place, over the open edges; d_i is the number of those of worker i.

    All workers do the same number of rounds at the same time.

    Args:
        x: (1, d).
        edges: of this worker.
        lose: called with an edge and a reason when its neighbour is lost.
    """
    active = [e for e in edges if e.open]
    d = x.shape[1]
    own = torch.empty(d + 1, dtype=x.dtype)
    received = {e.peer: torch.empty_like(own) for e in active}
    for _ in range(rounds):
        degree = len(active)
        own[:d].copy_(x[0])
        own[d] = degree
        posted, arrived = [], []
        for e in active:
            try:
                into = e.group.recv([received[e.peer]], e.peer_rank, MIX)
                posted.append((e, into, e.send(own, MIX)))
            except RuntimeError as error:
                lose(e, str(error))
        for e, into, out in posted:
            try:
                e.wait([into])
                arrived.append(e)
                e.wait([out])
            except RuntimeError as error:
                lose(e, str(error))
        for e in arrived:
            other = received[e.peer].to(x.device)
            weight = 1 / (1 + max(degree, float(other[d])))
            x[0].add_(other[:d] - own[:d].to(x.device), alpha=weight)
        active = [e for e in active if e.open]
