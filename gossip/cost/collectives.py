"""The seconds of exact averages and all-gathers, and which way to take them is the fastest."""

import math

import numpy as np

from gossip.cost.exchange import TimedExchange, free_cards
from gossip.cost.model import Cost
from gossip.network.collectives import WAYS, Transfers, plan_gather, plan_sum
from graphs.numbers import whole

MOST_DIRECT = 1024  # workers up to which "direct", with its n (n − 1) messages, is considered


class Collectives:
    """Times the steps of `gossip.network.collectives` among some of n workers.

    A message is described as in `gossip.Sent`: by the (n,) bytes that the workers would send in each of the `steps` of a ring.
    """

    def __init__(self, cost: Cost, n: int, workers: np.ndarray) -> None:
        self.cost, self.n, self.workers = cost, n, workers
        self._exchanges: dict[tuple[bytes, bytes], TimedExchange] = {}
        self._chosen: dict[tuple[int, bool], str] = {}

    def advance(
        self, time: np.ndarray, busy: np.ndarray, by: str, size: np.ndarray, steps: int, gathers: bool
    ) -> np.ndarray:
        """The (n,) times at which workers that begin at `time` have the result; `busy`: see `Exchange`."""
        own = size[self.workers]
        if by == "fastest":
            by = self.fastest(round(own.sum()), gathers)
        if by == "ring":
            exchange = self._exchange(self.workers, np.roll(self.workers, -1))
            for step in range(steps):
                time = exchange(time, size, busy, with_overhead=step == 0)
            return time
        for step, bytes in self._steps(by, own, gathers):
            time = self._exchange(self.workers[step.source], self.workers[step.target]).by_edge(time, bytes, busy)
        return time

    def _steps(self, by: str, own: np.ndarray, gathers: bool) -> list[tuple[Transfers, np.ndarray]]:
        """Each step with the bytes of its transfers."""
        if not gathers:
            return [(step, step.stop - step.start) for step in plan_sum(by, len(own), round(own.sum()), 1)]
        before = np.concatenate(([0], own, own)).cumsum()
        return [(step, before[step.stop] - before[step.start]) for step in plan_gather(by, len(own))]

    def _exchange(self, source: np.ndarray, target: np.ndarray) -> TimedExchange:
        key = source.tobytes(), target.tobytes()
        if key not in self._exchanges:
            self._exchanges[key] = TimedExchange(self.cost, self.n, source, target)
        return self._exchanges[key]

    def fastest(self, total: int, gathers: bool) -> str:
        """The way that ends first if all begin at once, for a result of `total` bytes. On a tie, the earlier one of `WAYS`."""
        if (total, gathers) not in self._chosen:
            if len(self._chosen) > 64:  # messages of variable length
                self._chosen.clear()
            self._chosen[total, gathers] = self._compare(total, gathers)
        return self._chosen[total, gathers]

    def _compare(self, total: int, gathers: bool) -> str:
        m, seconds = len(self.workers), {}
        size, steps = np.full(self.n, total / m), (m - 1) * (1 if gathers else 2)
        for by in (by for by in WAYS if by != "direct" or m <= MOST_DIRECT):
            try:
                end = self.advance(np.zeros(self.n), free_cards(self.cost, self.n), by, size, steps, gathers)
            except ValueError:  # it needs a link that is missing; if all do, the ring's error is raised when it is used
                continue
            seconds[by] = float(end.max())
        return next((by for by in seconds if seconds[by] <= min(seconds.values()) * (1 + 1e-9)), "ring")


def fastest_average(cost: Cost, n: int, bytes: float, gathers: bool = False) -> str:
    """The fastest way to an exact average, for an algorithm's option `by`: "ring", "doubling" or "direct".

    The workers begin at once, and are in the order of their numbers. Ways that need a missing link are left out, and so is
    "direct" above 1,024 workers.

    Args:
        cost: its links are used.
        n: number of workers.
        bytes: of the tensor that is averaged.
        gathers: compare all-gathers, as of `SparseLoCo`, in which each worker has a message of so many bytes.

    Two steps are fastest, unless many messages at once cost a card its speed or a worker its time:

    >>> import gossip
    >>> wan, busy = (gossip.Cost(links=gossip.Links(1e-2, nic=12.5e6, per_message=o)) for o in (0.0, 1e-3))
    >>> fastest_average(wan, 64, 40e3), fastest_average(busy, 64, 40e3)
    ('direct', 'doubling')
    """
    cost.check(whole("n", n, 1))
    if not 0 <= bytes < math.inf:
        raise ValueError(f"bytes={bytes!r} is no size of a message. Give a finite number of at least 0.")
    return Collectives(cost, n, np.arange(n)).fastest(round(bytes * n if gathers else bytes), gathers)
