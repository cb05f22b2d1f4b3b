"""The decisions of the live protocol, which the real clock and its simulation share. They read no clock and change nothing."""

import itertools
import math
from collections.abc import Collection, Iterable, Iterator, Sequence

import torch
from torch import Tensor

from gossip import rng
from graphs import Topology

ASSUMED_BANDWIDTH = 125e6  # bytes per second (1 Gbit/s), until an exchange has been timed
FRAME_BYTES = 1 << 16  # a message up to this size is copied and sent whole, and a longer one is sent in pieces
EAGER_BYTES = 1 << 22  # if a run's messages are no longer than this, they leave without waiting for their receiver
SMALL = 2 * EAGER_BYTES  # buffers up to this size are allocated whenever an exchange needs them


def expect_seconds(exchanges: int, seconds: float, message_bytes: float) -> float:
    """Return the usual duration of a worker's exchanges, of which `exchanges` took `seconds` without their overdue parts."""
    return seconds / exchanges if exchanges else message_bytes / ASSUMED_BANDWIDTH


def compute_patience(expected: float) -> float:
    """Return the seconds after which an exchange is overdue."""
    return 1.0 + 4 * expected


def count_overdue(seconds: float, patience: float, exchanges: int) -> float:
    """Return the overdue part of an exchange of `seconds`, after `exchanges` others. The first one's limit is only a guess."""
    return max(0.0, seconds - patience) if exchanges else 0.0


def seconds_until_turn(starts: Iterable[float], now: float, patience: float) -> float:
    """Return how long a new exchange waits at most for the unfinished ones that began at `starts`. It skips overdue ones.

    >>> seconds_until_turn([2.0, 9.5], now=10.0, patience=1.0), seconds_until_turn([2.0], now=10.0, patience=1.0)
    (0.5, 0.0)
    """
    return max(0.0, max(starts, default=-math.inf) + patience - now)


def holds_up(begun: float, now: float, patience: float, peer_has_stalled: bool) -> bool:
    """Return whether an unanswered exchange keeps its worker from beginning another.

    Each open exchange subtracts half of nearly the same model, so several overshoot. That risk is taken only to get past a
    neighbour that has stalled, and never because a link is slow.
    """
    return not peer_has_stalled or now < begun + patience


def find_remaining_graph(topology: Topology, absent: Collection[int], cut: Collection[tuple[int, int]]) -> Topology:
    """Return the graph of all n workers without the edges of `absent` ones, and without the links (i, j), i < j, in `cut`."""
    if not absent and not cut:
        return topology
    edges = topology.edge_index
    is_open = [i not in absent and j not in absent and (min(i, j), max(i, j)) not in cut for i, j in edges.T.tolist()]
    return Topology(topology.n, edges[:, is_open])


def draw_final_rounds(seed: int, pairs: Tensor, rounds: int, drop: float) -> Tensor:
    """Return a mask (m, rounds) of the final rounds in which each link of `pairs` (2, m) loses neither of its two messages."""
    return rng.uniform(rng.key(seed, "live final rounds", pairs.amin(0), pairs.amax(0)), rounds) >= drop


def draw_choices(seed: int, restarts: int | Tensor, number: int | Tensor, ranks: Tensor) -> list[list[float]]:
    """Return, for each of the `ranks` (m,), the two uniform samples that decide its choice with this `number`, from 1."""
    return rng.uniform(rng.key(seed, "live", restarts, number, ranks), 2).tolist()


def iterate_choices(seed: int, restarts: int, rank: int) -> Iterator[list[float]]:
    """Yield the samples of one worker's choices in order. It draws many at once, which takes no longer than one.

    >>> list(itertools.islice(iterate_choices(0, 1, 2), 99, 100)) == draw_choices(0, 1, 100, torch.tensor([2]))
    True
    """
    for first in itertools.count(1, 64):
        yield from draw_choices(seed, restarts, torch.arange(first, first + 64), torch.tensor([rank]))


def choose[T](free: Sequence[T], samples: Sequence[float], drop: float) -> T | None:
    """Return one of the `free` edges, drawn uniformly, or None if the exchange is lost, which has the probability `drop`."""
    u_drop, u_edge = samples
    return None if u_drop < drop else free[int(u_edge * len(free))]


def must_answer(has_sent: bool, is_request: bool) -> bool:
    """Return whether a neighbour's model needs an answer. If this worker `has_sent` its own, the two have crossed."""
    return is_request and not has_sent


def counts_as_answer(has_sent: bool, is_request: bool, rank: int, peer: int) -> bool:
    """Return whether a worker counts an exchange as answered, and not as begun. Of crossed ones, the higher rank's answers."""
    return not has_sent or (is_request and rank > peer)
