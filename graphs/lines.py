"""The physical links ("lines") of a network, and the paths that messages take over them."""

import math
from collections.abc import Collection
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

import numpy as np
import torch

from graphs.topology import Topology

__all__ = ["Lines"]

PACKET = 1500.0  # bytes; a site forwards a packet when all of it has arrived
RATE_LEVELS = 1024  # 1 / rate is quantised to this many levels to break ties between paths of equal latency


class Paths(NamedTuple):
    """The paths between all sites, as (n, n) tables indexed by [source, target]. The paths from one source form a tree.

    Attributes:
        last: the index of the path's last line; −1 on the diagonal, and if there is no path.
        hops: the number of lines on the path.
        latency: the sum of their latencies; infinity if there is no path.
        bandwidth: the lowest of their bandwidths.
    """

    last: np.ndarray
    hops: np.ndarray
    latency: np.ndarray
    bandwidth: np.ndarray


@dataclass(frozen=True, eq=False)
class Lines:
    """The physical links ("lines") between n sites, built by `graphs.routed`. Each direction of a cable is a separate line.

    A message takes the path of least latency. Of equal paths it takes the one with the least sum of 1 / rate, which has the
    fewest lines if rates are equal. The remaining ties are spread over the lines, the same way on every machine.

    Attributes:
        n: number of sites.
        source, target: (L,) the sites at the ends of each line, sorted by (source, target).
        latency: (L,) seconds.
        bandwidth: (L,) bytes per second.

    >>> import graphs
    >>> lines = graphs.routed(graphs.ring(5), bandwidth=1e6).lines
    >>> lines.path(0, 3), lines.without({(0, 4)}).path(0, 3)
    ([0, 4, 3], [0, 1, 2, 3])
    """

    n: int
    source: np.ndarray
    target: np.ndarray
    latency: np.ndarray
    bandwidth: np.ndarray

    @cached_property
    def topology(self) -> Topology:
        """The graph whose edges are the lines."""
        return Topology(self.n, torch.from_numpy(np.stack((self.source, self.target))))

    def route(self, source: int, target: int) -> list[int]:
        """Return the indices of the lines that a message from `source` to `target` crosses, in order."""
        last = self.paths.last[source]
        route = []
        while target != source:
            if last[target] < 0:
                raise ValueError(f"There is no path from site {source} to {target}. Add a link that connects them.")
            route.append(int(last[target]))
            target = int(self.source[route[-1]])
        return route[::-1]

    def path(self, source: int, target: int) -> list[int]:
        """Return the sites that a message passes through, including `source` and `target`."""
        return [source, *self.target[self.route(source, target)].tolist()]

    def time_busiest(self, source: np.ndarray, target: np.ndarray, bytes: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Return, for E simultaneous messages, how long the first line and the busiest line on each one's path are occupied.

        A line is occupied for the total bytes of the messages that cross it, divided by its bandwidth. The arguments and both
        results have shape (E,), and the results are in seconds.
        """
        crossings = []
        message = np.arange(len(source))
        site = target
        while True:
            line = self.paths.last[source[message], site]
            moving = line >= 0
            if not moving.any():
                break
            message = message[moving]
            line = line[moving]
            crossings.append((message, line))
            site = self.source[line]
        load = sum(np.bincount(line, bytes[message], len(self.source)) for message, line in crossings)
        seconds = load / self.bandwidth
        first, busiest = np.zeros((2, len(source)))
        for message, line in crossings:  # from the last line of each path to its first
            first[message] = seconds[line]
            busiest[message] = np.maximum(busiest[message], seconds[line])
        return first, busiest

    def joins(self, one: int, other: int) -> bool:
        """Return whether a line runs between two sites, in either direction."""
        return bool(self._mask_between([(one, other)]).any())

    def without(self, cut: Collection[tuple[int, int]]) -> "Lines":
        """Return a copy without the lines between the pairs of sites in `cut`, in either direction."""
        kept = ~self._mask_between(cut)
        return Lines(self.n, self.source[kept], self.target[kept], self.latency[kept], self.bandwidth[kept])

    def _mask_between(self, pairs: Collection[tuple[int, int]]) -> np.ndarray:
        codes = [code for i, j in pairs for code in (i * self.n + j, j * self.n + i)]
        return np.isin(self.source * self.n + self.target, codes)

    @cached_property
    def paths(self) -> Paths:
        """The paths between all sites."""
        last = self._choose_last_lines()
        n = self.n
        rows = np.arange(n)[:, None]
        is_reached = last >= 0
        # By pointer doubling: the tables describe the part of each path that follows the site `before`.
        before = np.where(is_reached, np.append(self.source, 0)[last], np.arange(n))
        hops = is_reached.astype(np.int64)
        latency = np.append(self.latency, 0.0)[last]
        bandwidth = np.append(self.bandwidth, math.inf)[last]
        while hops[rows, before].any():
            hops = hops + hops[rows, before]
            latency = latency + latency[rows, before]
            bandwidth = np.minimum(bandwidth, bandwidth[rows, before])
            before = before[rows, before]
        latency[~is_reached & ~np.eye(n, dtype=bool)] = math.inf
        return Paths(last, hops, latency, bandwidth)

    def _choose_last_lines(self) -> np.ndarray:
        """Compute `Paths.last` under two tie-breaking rules, and keep the one with less congestion under all-to-all traffic.

        Congestion is the time for which the busiest line is occupied.
        """
        from scipy.sparse import csr_array
        from scipy.sparse.csgraph import dijkstra

        if not len(self.source):
            return np.full((self.n, self.n), -1)
        weight = self._routing_weights()
        ends = (self.source.astype(np.int32), self.target.astype(np.int32))
        best = []  # for each source, the lines that end a shortest path
        for distance in dijkstra(csr_array((weight, ends), shape=(self.n, self.n))):
            reached = distance[self.target]
            best.append(np.flatnonzero((distance[self.source] + weight == reached) & np.isfinite(reached)))
        # Preferring sites with close indices gives dimension-order routing on grids, tori and hypercubes.
        ranks = np.abs(self.source - self.target), np.zeros(len(self.source))
        trees = [self._grow_trees(best, rank) for rank in ranks]
        return min(trees, key=lambda tree: (tree[1] / self.bandwidth).max())[0]

    def _grow_trees(self, best: list[np.ndarray], rank: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Choose a shortest-path tree for each source. Return `Paths.last` and the (L,) number of paths over each line.

        A tie goes to the line with the lowest `rank`, then to the one with the fewest paths so far.
        """
        n = self.n
        last = np.full((n, n), -1)
        load = np.zeros(len(self.source))
        for site, lines in enumerate(best):
            lines = lines[np.lexsort((load[lines], rank[lines], self.target[lines]))]
            targets, first = np.unique(self.target[lines], return_index=True)
            chosen = lines[first]
            last[site, targets] = chosen
            before = np.full(n + 1, n)
            before[targets] = self.source[chosen]
            served = np.ones(n + 1)  # the size of each site's subtree
            while (before < n).any():
                served += np.bincount(before, served, n + 1)
                before = before[before]
            load[chosen] += served[targets]
        return last, load

    def _routing_weights(self) -> np.ndarray:
        """Return (L,) line weights whose sums order paths by latency, then by 1 / rate. They are integers, so ties are exact."""
        slowness = np.ones(len(self.source))
        if np.isfinite(self.bandwidth.min()):
            slowness = np.maximum(1, np.round(RATE_LEVELS * self.bandwidth.min() / self.bandwidth))
        scale = RATE_LEVELS * self.n
        tick = max(1e-9, self.latency.max() * self.n * scale / 2**52)
        return np.round(self.latency / 10.0 ** math.ceil(math.log10(tick))) * scale + slowness
