"""Who sends what to whom if averages and all-gathers use only the edges of a graph, as with `by="graph"`.

Every worker is the root of a tree of shortest paths, counted in edges. In step k, what belongs to a root reaches the workers at
distance k from it, and all that takes one edge in one step is one message. On a ring, this passes messages round both ways.
"""

from functools import cached_property, lru_cache
from typing import Any, NamedTuple

import numpy as np

from gossip.network.collectives import WORTH_A_STEP
from graphs import Incompatible, Schedule
from graphs.limits import check_memory
from graphs.properties import entries


class Messages(NamedTuple):
    """One step: `source[e]` sends `size[e]` units to `target[e]`."""

    source: np.ndarray
    target: np.ndarray
    size: np.ndarray


class Level(NamedTuple):
    """The edges (E,) by which the trees reach one depth. Item t belongs to the tree of `root[t]`, and takes `edge[t]`."""

    parent: np.ndarray
    child: np.ndarray
    root: np.ndarray
    edge: np.ndarray

    def add_by_edge(self, sizes: np.ndarray) -> np.ndarray:
        """The sizes (T,) of the items → those (E,) of the messages."""
        return np.bincount(self.edge, sizes, len(self.parent))


class Trees:
    """A tree of shortest paths from each of n workers to all others, along directed edges.

    Of several shortest paths, a tree takes the edge that the trees before it use least in that step.

    Attributes:
        parent: (n, n), at [r, i] the worker before i on the path from r; r itself for i = r.
        levels: for the depths 1, 2, ….
    """

    def __init__(self, n: int, source: np.ndarray, target: np.ndarray) -> None:
        from scipy.sparse.csgraph import shortest_path

        check_memory(f"The paths between {n} workers", 64 * n * n, "Use fewer workers, or another `by` than 'graph'")
        depth = shortest_path(_adjacency(n, source, target), unweighted=True).astype(np.int32)
        self.parent = np.repeat(np.arange(n, dtype=np.int32)[:, None], n, 1)
        load = np.zeros((depth.max() + 1, len(source)), dtype=np.int32)
        for root in np.nonzero(depth.max(1) > 1)[0]:
            away = depth[root, target]
            (edges,) = np.nonzero((depth[root, source] + 1 == away) & (away > 1))
            edges = edges[np.lexsort((load[away[edges], edges], target[edges]))]
            edges = edges[np.unique(target[edges], return_index=True)[1]]
            self.parent[root, target[edges]] = source[edges]
            load[away[edges], edges] += 1
        places = np.argsort(depth, axis=None, kind="stable")
        self.levels: list[Level] = []
        for at_depth in np.split(places, np.bincount(depth.ravel()).cumsum()[:-1])[1:]:
            root, child = np.divmod(at_depth, n)
            codes, edge = np.unique(self.parent[root, child].astype(np.int64) * n + child, return_inverse=True)
            self.levels.append(Level(codes // n, codes % n, root, edge))

    def sum_below(self, values: np.ndarray) -> list[np.ndarray]:
        """For the items of each level, the sum of values (n, n) [root, i] over all workers i that the item's edge leads to."""
        totals, sums = np.array(values, dtype=np.float64), []
        for level in reversed(self.levels):
            sums.append(totals[level.root, level.child[level.edge]])
            np.add.at(totals, (level.root, level.parent[level.edge]), sums[-1])
        return sums[::-1]


class Paths:
    """The steps of collectives among n workers along the directed edges `source` → `target`. They are planned on first use.

    >>> import graphs
    >>> ring = paths_of(graphs.as_schedule(graphs.ring(5)))
    >>> for steps in (ring.gather(np.ones(5)), ring.scatter(np.ones(5)), ring.sum(5_000_000, 4)):
    ...     print([step.size[step.source == 0].tolist() for step in steps])
    [[1.0, 1.0], [1.0, 1.0]]
    [[2.0, 2.0], [1.0, 1.0]]
    [[1000000.0, 1000000.0], [1000000.0, 1000000.0], [1000000.0, 1000000.0], [1000000.0, 1000000.0]]
    """

    def __init__(self, n: int, source: np.ndarray, target: np.ndarray) -> None:
        self.n = n
        self.source, self.target = np.divmod(np.unique((source.astype(np.int64) * n + target)[source != target]), n)

    @cached_property
    def unreached(self) -> int | None:
        """A worker without a path to worker 0 or from it; None if all reach each other."""
        from scipy.sparse.csgraph import connected_components

        _, part = connected_components(_adjacency(self.n, self.source, self.target), connection="strong")
        (others,) = np.nonzero(part != part[0])
        return int(others[0]) if len(others) else None

    def refuse_parts(self) -> None:
        """Raise `Incompatible` unless all workers reach each other."""
        if self.unreached is not None:
            raise Incompatible(
                f"by='graph' on a graph in which the workers 0 and {self.unreached} do not reach each other. An average over all "
                "workers travels along its edges. Give a connected graph, or another `by`."
            )

    @cached_property
    def outwards(self) -> Trees:
        """The paths from each root."""
        self.refuse_parts()
        return Trees(self.n, self.source, self.target)

    @cached_property
    def inwards(self) -> Trees:
        """The paths to each root, on which a child sends to its parent."""
        outwards = self.outwards
        if np.array_equal(np.sort(self.target * self.n + self.source), self.source * self.n + self.target):
            return outwards
        return Trees(self.n, self.target, self.source)

    def gather(self, sizes: np.ndarray) -> list[Messages]:
        """The steps in which the message of each worker, of these sizes (n,), reaches all. It crosses n − 1 edges."""
        return [Messages(at.parent, at.child, at.add_by_edge(sizes[at.root])) for at in self.outwards.levels]

    def scatter(self, sizes: np.ndarray) -> list[Messages]:
        """The steps in which each worker i sends a message to each other one j, of `sizes[i]` or `sizes[i, j]`."""
        levels = self.outwards.levels
        if sizes.ndim == 1:
            items = [count * sizes[at.root] for at, count in zip(levels, self._receivers)]
        else:
            items = self.outwards.sum_below(sizes)
        return [Messages(at.parent, at.child, at.add_by_edge(size)) for at, size in zip(levels, items)]

    def reduce(self, sizes: np.ndarray) -> list[Messages]:
        """The steps in which segment j, of `sizes[j]`, is summed on its way to worker j."""
        return [Messages(at.child, at.parent, at.add_by_edge(sizes[at.root])) for at in self.inwards.levels[::-1]]

    def sum(self, d: int, itemsize: int) -> list[Messages]:
        """The steps after which all have the sum of their d numbers of `itemsize` bytes, with sizes in numbers."""
        if self.sends_whole(d * itemsize, adds=True):
            return self.gather(np.full(self.n, d))
        sizes = np.diff(self.cuts(d))
        return self.reduce(sizes) + self.gather(sizes)

    def hop(self, sizes: np.ndarray, capacity: int, second: bool) -> list[Messages]:
        """The steps of one of the two hops of a compressed average, with segments of these sizes (n,) and `capacity` bytes."""
        if self.sends_whole(self.n * capacity, adds=False):
            return [] if second else self.gather(self.n * sizes)
        return self.gather(sizes) if second else self.scatter(sizes)

    def cuts(self, d: int) -> np.ndarray:
        """(n + 1,): where the segments of d numbers begin and end."""
        return np.arange(self.n + 1) * d // self.n

    def sends_whole(self, bytes: float, adds: bool) -> bool:
        """Whether messages of so many bytes are averaged by sending them whole to all, and not in segments to a worker each.

        Segments take twice the steps and fewer bytes. A step counts as its largest message plus `WORTH_A_STEP` bytes.

        Args:
            adds: whether segments are summed on their way, which compressed ones cannot be.
        """
        gathered, scattered, reduced = self._largest
        first = reduced if adds else scattered
        return gathered.sum() * bytes <= len(first) * WORTH_A_STEP + (first.sum() + gathered.sum()) * bytes / self.n

    @cached_property
    def _receivers(self) -> list[np.ndarray]:
        return self.outwards.sum_below(np.ones((self.n, self.n)))

    @cached_property
    def _largest(self) -> list[np.ndarray]:
        """The most items in a message of each step, for `gather`, `scatter` and `reduce`."""
        plans = (plan(np.ones(self.n)) for plan in (self.gather, self.scatter, self.reduce))
        return [np.array([step.size.max() for step in steps]) for steps in plans]


def paths_of(schedule: Schedule) -> Paths:
    """The paths along the edges that a schedule has in any of its `rounds`."""
    n, codes = schedule.n, np.empty(0, dtype=np.int64)
    for round in schedule.rounds:
        target, source, _ = entries(schedule(round))
        codes = np.union1d(codes, (source * n + target).numpy())
    return _paths_along(n, codes.tobytes())


@lru_cache(maxsize=4)  # a budget or a planner builds many networks on one graph
def _paths_along(n: int, codes: bytes) -> Paths:
    return Paths(n, *np.divmod(np.frombuffer(codes, dtype=np.int64), n))


def _adjacency(n: int, source: np.ndarray, target: np.ndarray) -> Any:
    from scipy.sparse import csr_array

    return csr_array((np.ones(len(source)), (source.astype(np.int32), target.astype(np.int32))), shape=(n, n))
