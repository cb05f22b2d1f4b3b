"""Plans the transfers of all-reduces and all-gathers. The meter, the cost model and real processes all use these plans.

If n is not a power of two, recursive doubling takes two more steps with a whole model each.

Thakur, Rabenseifner and Gropp 2005, Optimization of collective communication operations in MPICH.
"""

from functools import lru_cache
from typing import NamedTuple

import numpy as np

WAYS_WITHOUT_GRAPH = ("ring", "doubling", "direct")
WAYS = (*WAYS_WITHOUT_GRAPH, "graph")  # for the last, see `gossip.network.paths`
# A message is split if the extra step saves each worker more than this number of bytes. For comparison, one latency costs as much
# as 12 kB at 1 Gbit/s and 0.1 ms, and as 125 kB at 100 Mbit/s and 10 ms.
WORTH_A_STEP = 1 << 16


class Transfers(NamedTuple):
    """One step of a collective: in transfer e, `source[e]` sends the entries `start[e]` to `stop[e]` − 1 to `target[e]`.

    If `adds` is set, the target adds them to its own entries, and all transfers to one target cover the same entries. Otherwise
    they overwrite the target's entries.
    """

    source: np.ndarray
    target: np.ndarray
    start: np.ndarray
    stop: np.ndarray
    adds: bool


def refuse_way(by: str, ways: tuple[str, ...] = WAYS) -> None:
    """Raise `ValueError` unless `by` is one of the collective algorithms in `ways`."""
    if by not in ways:
        raise ValueError(f"by must be one of {', '.join(ways)}, got {by!r}.")


@lru_cache(maxsize=16)
def plan_sum(by: str, n: int, d: int, itemsize: int) -> tuple[Transfers, ...]:
    """Return the steps of an all-reduce of d elements of `itemsize` bytes among n workers. `by` is "doubling" or "direct".

    >>> for d in (1000, 1_000_000):
    ...     for by in ("doubling", "direct"):
    ...         print(by, [int((s.stop - s.start)[s.source == 0].sum()) for s in plan_sum(by, 8, d, 4)])
    doubling [1000, 1000, 1000]
    direct [7000]
    doubling [500000, 250000, 250000, 250000, 500000]
    direct [875000, 875000]
    """
    if n == 1:
        return ()
    planner = {"doubling": _sum_by_doubling, "direct": _sum_directly}[by]
    return tuple(planner(n, d, itemsize))


def _sum_by_doubling(n: int, d: int, itemsize: int) -> list[Transfers]:
    """Return the steps of an all-reduce by recursive doubling, in which pairs at distance 1, 2, 4, … add their vectors.

    While the vectors are large, each partner keeps only one half, and gets the other half back later. If n is not a power of two,
    the last workers first send their vectors to a partner, and get the sum from it at the end.
    """
    levels = n.bit_length() - 1
    inner = np.arange(1 << levels)
    outer = np.arange(1 << levels, n)
    start = np.zeros_like(inner)
    stop = np.full_like(inner, d)
    reduce_steps = []
    return_steps = []
    if len(outer):
        whole = start[: len(outer)], stop[: len(outer)]
        reduce_steps.append(Transfers(outer, inner[: len(outer)], *whole, True))
        return_steps.append(Transfers(inner[: len(outer)], outer, *whole, False))
    size = d * itemsize
    for level in range(levels):
        partner = inner ^ (1 << level)
        if (levels - 1 - level) * size / 2 > WORTH_A_STEP:  # each later level sends half as much
            middle = (start + stop) // 2
            lower = inner < partner
            size = size / 2
            start = np.where(lower, start, middle)
            stop = np.where(lower, middle, stop)
            return_steps.append(Transfers(inner, partner, start, stop, False))
        reduce_steps.append(Transfers(inner, partner, start[partner], stop[partner], True))
    return reduce_steps + return_steps[::-1]


def _sum_directly(n: int, d: int, itemsize: int) -> list[Transfers]:
    """Return the steps of a direct all-reduce, in which worker j sums the j-th of n segments and sends the sum to all.

    A small vector is instead sent whole to all workers, in one step.
    """
    source, target = _all_pairs(n)
    if (n - 1) * (1 - 2 / n) * d * itemsize <= WORTH_A_STEP:
        return [Transfers(source, target, np.zeros_like(source), np.full_like(source, d), True)]
    cuts = np.arange(n + 1) * d // n
    return [
        Transfers(source, target, cuts[target], cuts[target + 1], True),
        Transfers(source, target, cuts[source], cuts[source + 1], False),
    ]


@lru_cache(maxsize=16)
def plan_gather(by: str, n: int) -> tuple[Transfers, ...]:
    """Return the steps of an all-gather among n workers. Entry i of a transfer is the message of worker i mod n.

    With "doubling", a worker forwards all the messages that it has, to distance 1, 2, 4, … (Bruck et al. 1997).

    >>> [[int((s.stop - s.start)[s.source == 0].sum()) for s in plan_gather(by, 6)] for by in WAYS_WITHOUT_GRAPH]
    [[1, 1, 1, 1, 1], [1, 2, 2], [5]]
    """
    if by == "ring":
        i = np.arange(n)
        return tuple(Transfers(i, (i + 1) % n, (i - k) % n, (i - k) % n + 1, False) for k in range(n - 1))
    if by == "direct" and n > 1:
        source, target = _all_pairs(n)
        return (Transfers(source, target, source, source + 1, False),)
    i = np.arange(n)
    distances = [1 << level for level in range((n - 1).bit_length())]
    return tuple(Transfers(i, (i - k) % n, i, i + min(k, n - k), False) for k in distances)


def _all_pairs(n: int) -> tuple[np.ndarray, ...]:
    return np.nonzero(~np.eye(n, dtype=bool))
