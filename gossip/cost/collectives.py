"""The simulated duration of all-reduces and all-gathers, and the choice of the fastest algorithm for them."""

import math
from collections.abc import Callable
from functools import cached_property

import numpy as np
import torch
from torch import Tensor

from gossip.cost._ring import time_ring
from gossip.cost.exchange import Busy, TimedExchange, free_cards
from gossip.cost.model import Cost
from gossip.network.collectives import WAYS_WITHOUT_GRAPH, Transfers, plan_gather, plan_sum
from gossip.network.paths import Messages, Paths, paths_of
from graphs import Schedule, Topology, as_schedule
from graphs.numbers import whole
from graphs.routed_links import RoutedLinks

MOST_DIRECT = 1024  # the most workers for which "direct", with its n (n − 1) messages, is considered
# Maps the name of an algorithm, the workers' start times and `busy` to the workers' end times.
Trial = Callable[[str, np.ndarray, Busy], np.ndarray]


class Collectives:
    """Times the steps of `gossip.network.collectives` and `gossip.network.paths` among some of n workers.

    A message is described as in `gossip.Sent`: by the (n,) bytes that the workers would send in each of the `steps` of a ring.

    On routed links, "graph" is a candidate for the fastest algorithm, and uses the physical links. On other links it is a
    candidate only if every other algorithm needs a link that is missing.
    """

    _only_rings: bool = False  # whether the run is known to send no other messages

    def __init__(self, cost: Cost, n: int, workers: np.ndarray) -> None:
        self.cost = cost
        self.n = n
        self.workers = workers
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
        """Simulate an all-reduce or all-gather that the workers start at `time` (n,), and return when each has the result.

        Args:
            busy: the occupancy of cards and links, which is updated. See `TimedExchange`.
            paths: the paths for "graph". The default is `link_paths`.
            held: the earliest times (n,) for all steps but the first of a sum by "doubling" or "direct".
        """
        worker_bytes = size[self.workers]
        if by == "fastest":
            by = self.fastest(round(worker_bytes.sum()), gathers)
        if by == "ring":
            # Rounding decides which of a host's other messages reach its card together, so it must not change.
            may_skip = self._only_rings or self.cost.links.hosts is None
            return time_ring(self._exchange(self.workers, np.roll(self.workers, -1)), time, size, busy, steps, may_skip)
        if by == "graph":
            paths = paths or self.link_paths
            messages = paths.gather(worker_bytes) if gathers else paths.sum(round(worker_bytes.sum()), 1)
            return self._time_steps(messages, time, busy)
        for number, (step, bytes) in enumerate(self._plan_steps(by, worker_bytes, gathers)):
            if number == 1 and held is not None and not gathers:
                time = np.maximum(time, held)
            time = self._exchange(self.workers[step.source], self.workers[step.target]).by_edge(time, bytes, busy)
        return time

    def forward(
        self, time: np.ndarray, busy: Busy, size: np.ndarray, capacity: int, second: bool, paths: Paths | None = None
    ) -> np.ndarray:
        """Simulate one hop of a compressed average by "graph", and return the workers' end times (n,).

        `size` (n,) holds the bytes of each worker's segments, and `capacity` is the largest size of a segment.
        """
        steps = (paths or self.link_paths).hop(size[self.workers], capacity, second)
        return self._time_steps(steps, time, busy)

    def _time_steps(self, steps: list[Messages], time: np.ndarray, busy: Busy) -> np.ndarray:
        for source, target, bytes in steps:
            time = self._exchange(self.workers[source], self.workers[target]).by_edge(time, bytes, busy)
        return time

    @cached_property
    def link_paths(self) -> Paths:
        """The paths between the workers along the cost model's direct links."""
        links = self.cost.links
        m = len(self.workers)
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
        """Whether every pair of workers has a dedicated link."""
        latency = self.cost.links.tables[0]
        if np.ndim(latency):
            latency = latency[np.ix_(self.workers, self.workers)]
        return not isinstance(self.cost.links, RoutedLinks) and bool(np.isfinite(latency).all())

    def _plan_steps(self, by: str, worker_bytes: np.ndarray, gathers: bool) -> list[tuple[Transfers, np.ndarray]]:
        """Return the steps of the all-reduce or all-gather algorithm `by`, each with the sizes of its transfers in bytes."""
        if not gathers:
            return [
                (step, step.stop - step.start) for step in plan_sum(by, len(worker_bytes), round(worker_bytes.sum()), 1)
            ]
        before = np.concatenate(([0], worker_bytes, worker_bytes)).cumsum()
        return [(step, before[step.stop] - before[step.start]) for step in plan_gather(by, len(worker_bytes))]

    def _exchange(self, source: np.ndarray, target: np.ndarray) -> TimedExchange:
        key = source.tobytes(), target.tobytes()
        if key not in self._exchanges:
            self._exchanges[key] = TimedExchange(self.cost, self.n, source, target)
        return self._exchanges[key]

    def fastest(self, total: int, gathers: bool, paths: Paths | None = None) -> str:
        """Return the fastest all-reduce or all-gather algorithm for a result of `total` bytes, if all workers start together.

        If `paths` is given, "graph" along these paths is a candidate too.
        """
        m = len(self.workers)
        size = np.full(self.n, total / m)
        steps = (m - 1) * (1 if gathers else 2)

        def trial(by: str, time: np.ndarray, busy: Busy) -> np.ndarray:
            return self.advance(time, busy, by, size, steps, gathers, paths)

        ways = [by for by in WAYS_WITHOUT_GRAPH if by != "direct" or m <= MOST_DIRECT]
        return self._choose(("all", total, gathers, paths), ways, trial, paths)

    def fastest_hops(self, total: int, capacity: int, paths: Paths | None = None) -> str:
        """Return the faster algorithm for a compressed average, "direct" or "graph".

        `total` is the size in bytes of one segment from each worker, summed over the workers.
        """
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
        """Return the fastest algorithm among `ways` and, where it applies, "graph". The earlier one wins a tie.

        If all of them need a missing link, return the first, which raises the error when it is used.
        """
        if key not in self._chosen:
            if len(self._chosen) > 64:  # Messages of variable length would let the cache grow without bound.
                self._chosen.clear()
            seconds = {by: self._time_trial(trial, by) for by in ways}
            if paths is not None or isinstance(self.cost.links, RoutedLinks) or min(seconds.values()) == math.inf:
                seconds["graph"] = self._time_trial(trial, "graph")
            self._chosen[key] = next(by for by in seconds if seconds[by] <= min(seconds.values()) * (1 + 1e-9))
        return self._chosen[key]

    def _time_trial(self, trial: Trial, by: str) -> float:
        try:
            return float(trial(by, np.zeros(self.n), free_cards(self.cost, self.n)).max())
        except ValueError:  # it needs a link that is missing
            return math.inf


def graph_of_links(cost: Cost, n: int) -> Topology:
    """Return the topology of the cost model's direct links among n workers, which `fastest_average` assumes for "graph"."""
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
    """Return the fastest all-reduce algorithm, as a value for the option `by`: "ring", "doubling", "direct" or "graph".

    All workers begin at the same time, and are arranged in the order of their ids. An algorithm that needs a missing link is left
    out, and so is an exact "direct" above 1,024 workers.

    Args:
        cost: the cost model, of which only the links are used.
        n: number of workers.
        bytes: the size of the tensor that is averaged.
        gathers: compare all-gathers, as in `SparseLoCo`. Then `bytes` is the size of each worker's message.
        compressed: compare compressed or rounded averages, as in `DiLoCo`. Then `bytes` is the size of the compressed tensor, and
            the result is "direct" or "graph".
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
        raise ValueError(f"bytes must be a finite number >= 0, got {bytes!r}.")
    if gathers and compressed:
        raise ValueError("gathers=True cannot be combined with compressed=True, which applies to averages only.")
    paths = None if graph is None else paths_of(as_schedule(graph))
    if paths is not None and paths.n != n:
        raise ValueError(f"The graph has {paths.n} workers, but n={n}. Pass the run's graph and its number of workers.")
    collectives = Collectives(cost, n, np.arange(n))
    if compressed:
        if n == 1:
            return "direct"
        return collectives.fastest_hops(round(bytes), math.ceil(bytes / n), paths)
    total = round(bytes * n if gathers else bytes)
    return collectives.fastest(total, gathers, paths if n > 1 else None)
