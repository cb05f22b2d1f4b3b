"""The seconds of exact averages and all-gathers, and which way to take them is the fastest."""

import math
from collections.abc import Callable
from functools import cached_property

import numpy as np
import torch
from torch import Tensor

from gossip.cost.exchange import Busy, TimedExchange, free_cards
from gossip.cost.model import Cost
from gossip.network.collectives import WAYS_WITHOUT_GRAPH, Transfers, plan_gather, plan_sum
from gossip.network.paths import Messages, Paths, paths_of
from graphs import Schedule, Topology, as_schedule
from graphs.numbers import whole
from graphs.routed_links import RoutedLinks

MOST_DIRECT = 1024  # workers up to which "direct", with its n (n − 1) messages, is considered
Trial = Callable[
    [str, np.ndarray, Busy], np.ndarray
]  # a way, the times at which workers begin, and `busy` → those of their end


class Collectives:
    """Times the steps of `gossip.network.collectives` and `gossip.network.paths` among some of n workers.

    A message is described as in `gossip.Sent`: by the (n,) bytes that the workers would send in each of the `steps` of a ring.

    "graph" competes for the fastest way on routed links, along their lines. On other links it does so only if every other way
    needs a link that is missing.
    """

    def __init__(self, cost: Cost, n: int, workers: np.ndarray) -> None:
        self.cost, self.n, self.workers = cost, n, workers
        self._exchanges: dict[tuple[bytes, bytes], TimedExchange] = {}
        self._chosen: dict[tuple, str] = {}

    def advance(
        self,
        time: np.ndarray,
        busy: Busy,
        by: str,
        size: np.ndarray,
        steps: int,
        gathers: bool,
        paths: Paths | None = None,
        held: np.ndarray | None = None,
    ) -> np.ndarray:
        """The (n,) times at which workers that begin at `time` have the result; `busy`: see `TimedExchange`.

        Args:
            paths: for "graph"; those of the links if None.
            held: (n,) times before which only the first step of a sum by "doubling" or "direct" is taken.
        """
        own = size[self.workers]
        if by == "fastest":
            by = self.fastest(round(own.sum()), gathers)
        if by == "ring":
            exchange = self._exchange(self.workers, np.roll(self.workers, -1))
            for step in range(steps):
                time = exchange(time, size, busy, with_overhead=step == 0)
            return time
        if by == "graph":
            paths = paths or self.link_paths
            return self._take(paths.gather(own) if gathers else paths.sum(round(own.sum()), 1), time, busy)
        for number, (step, bytes) in enumerate(self._steps(by, own, gathers)):
            if number == 1 and held is not None and not gathers:
                time = np.maximum(time, held)
            time = self._exchange(self.workers[step.source], self.workers[step.target]).by_edge(time, bytes, busy)
        return time

    def forward(
        self, time: np.ndarray, busy: Busy, size: np.ndarray, capacity: int, second: bool, paths: Paths | None = None
    ) -> np.ndarray:
        """The same for a hop of a compressed average by "graph", with segments of (n,) bytes, and of `capacity` at most."""
        steps = (paths or self.link_paths).hop(size[self.workers], capacity, second)
        return self._take(steps, time, busy)

    def _take(self, steps: list[Messages], time: np.ndarray, busy: Busy) -> np.ndarray:
        for source, target, bytes in steps:
            time = self._exchange(self.workers[source], self.workers[target]).by_edge(time, bytes, busy)
        return time

    @cached_property
    def link_paths(self) -> Paths:
        """The paths along the lines or links that join two of the workers."""
        links, m = self.cost.links, len(self.workers)
        if isinstance(links, RoutedLinks):
            joined = np.zeros((self.n, self.n), dtype=bool)
            joined[links.lines.source, links.lines.target] = True
        else:
            latency = links.tables[0]
            joined = np.isfinite(latency if np.ndim(latency) else np.full((self.n, self.n), latency))
            joined = joined & joined.T if links.handshake else joined
        return Paths(m, *np.nonzero(joined[np.ix_(self.workers, self.workers)]))

    @cached_property
    def _joins_all(self) -> bool:
        """Whether any two workers have a link of their own."""
        latency = self.cost.links.tables[0]
        if np.ndim(latency):
            latency = latency[np.ix_(self.workers, self.workers)]
        return not isinstance(self.cost.links, RoutedLinks) and bool(np.isfinite(latency).all())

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

    def fastest(self, total: int, gathers: bool, paths: Paths | None = None) -> str:
        """The way that ends first if all begin at once, for a result of `total` bytes. "graph" competes along given `paths`."""
        m = len(self.workers)
        size, steps = np.full(self.n, total / m), (m - 1) * (1 if gathers else 2)

        def trial(by: str, time: np.ndarray, busy: Busy) -> np.ndarray:
            return self.advance(time, busy, by, size, steps, gathers, paths)

        ways = [by for by in WAYS_WITHOUT_GRAPH if by != "direct" or m <= MOST_DIRECT]
        return self._choose(("all", total, gathers, paths), ways, trial, paths)

    def fastest_hops(self, total: int, capacity: int, paths: Paths | None = None) -> str:
        """The same for a compressed average, "direct" or "graph", if one segment of each worker makes `total` bytes."""
        if self._joins_all and paths is None:
            return "direct"
        size = np.full(self.n, total / len(self.workers))

        def trial(by: str, time: np.ndarray, busy: Busy) -> np.ndarray:
            for second in (False, True):
                if by == "graph":
                    time = self.forward(time, busy, size, capacity, second, paths)
                else:
                    (pairs,) = plan_gather("direct", len(self.workers))
                    time = self._exchange(self.workers[pairs.source], self.workers[pairs.target])(time, size, busy)
            return time

        return self._choose(("hops", total, capacity, paths), ["direct"], trial, paths)

    def _choose(self, key: tuple, ways: list[str], trial: Trial, paths: Paths | None) -> str:
        """The fastest of these ways and perhaps "graph"; on a tie the earlier one.

        If all need a missing link, it is the first, whose error is raised when it is used.
        """
        if key not in self._chosen:
            if len(self._chosen) > 64:  # messages of variable length
                self._chosen.clear()
            seconds = {by: self._try(trial, by) for by in ways}
            if paths is not None or isinstance(self.cost.links, RoutedLinks) or min(seconds.values()) == math.inf:
                seconds["graph"] = self._try(trial, "graph")
            self._chosen[key] = next(by for by in seconds if seconds[by] <= min(seconds.values()) * (1 + 1e-9))
        return self._chosen[key]

    def _try(self, trial: Trial, by: str) -> float:
        try:
            return float(trial(by, np.zeros(self.n), free_cards(self.cost, self.n)).max())
        except ValueError:  # it needs a link that is missing
            return math.inf


def graph_of_links(cost: Cost, n: int) -> Topology:
    """The graph of the lines or links among n workers, for which `fastest_average` may name the way "graph"."""
    paths = Collectives(cost, n, np.arange(n)).link_paths
    return Topology(n, torch.from_numpy(np.stack((paths.source, paths.target))))


def fastest_average(
    cost: Cost,
    n: int,
    bytes: float,
    gathers: bool = False,
    *,
    compressed: bool = False,
    graph: Schedule | Tensor | Topology | None = None,
) -> str:
    """The fastest all-reduce algorithm, as a value for the option `by`: "ring", "doubling", "direct" or "graph".

    All workers begin at the same time, and are arranged in the order of their ids. An algorithm that needs a missing link is left
    out, and so is an exact "direct" above 1,024 workers.

    Args:
        cost: the cost model, of which only the links are used.
        n: number of workers.
        bytes: the size of the tensor that is averaged.
        gathers: compare all-gathers, as of `SparseLoCo`, in which each worker has a message of so many bytes.
        compressed: compare compressed or rounded averages, as of `DiLoCo`, of a tensor that is compressed to so many bytes. They
            are "direct" or by "graph".
        graph: the run's graph, along which "graph" sends. If None, "graph" uses the physical links of `gossip.routed`, which must
            then be the run's graph. It uses other kinds of links only if every other algorithm needs a link that is missing.

    The two steps of "direct" are fastest, unless many simultaneous messages slow down the network card or the CPU:

    >>> import gossip, graphs
    >>> wan, busy = (gossip.Cost(links=gossip.Links(1e-2, nic=12.5e6, per_message=o)) for o in (0.0, 1e-3))
    >>> fastest_average(wan, 64, 40e3), fastest_average(busy, 64, 40e3)
    ('direct', 'doubling')

    On a routed ring, a short message is passed along the ring in both directions:

    >>> ring = gossip.Cost(links=gossip.routed(graphs.ring(16), bandwidth=12.5e6, latency=1e-2))
    >>> fastest_average(ring, 16, 27.5e3, compressed=True)
    'graph'
    """
    cost.check(whole("n", n, 1))
    if not 0 <= bytes < math.inf:
        raise ValueError(f"bytes={bytes!r} is no size of a message. Give a finite number of at least 0.")
    if gathers and compressed:
        raise ValueError(
            "gathers=True with compressed=True. An all-gather is no average in two hops. Give one of them."
        )
    paths = None if graph is None else paths_of(as_schedule(graph))
    if paths is not None and paths.n != n:
        raise ValueError(f"The graph has {paths.n} workers, and n={n}. It is the graph of the run. Give n={paths.n}.")
    collectives = Collectives(cost, n, np.arange(n))
    if compressed:
        return "direct" if n == 1 else collectives.fastest_hops(round(bytes), math.ceil(bytes / n), paths)
    return collectives.fastest(round(bytes * n if gathers else bytes), gathers, paths if n > 1 else None)
