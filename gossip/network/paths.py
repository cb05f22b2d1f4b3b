"""Plans the messages of averages and all-gathers that use only the edges of a graph, as with `by="graph"`.

Every worker is the root of a tree of shortest paths, counted in edges. In step k, a root's data reaches the workers at distance k
from it. All data that crosses one edge in one step forms one message. On a ring, messages thus travel in both directions.
"""

from functools import cached_property, lru_cache
from typing import Any, NamedTuple

import numpy as np

from gossip.network.collectives import WORTH_A_STEP
from graphs import Incompatible, Schedule
from graphs.limits import check_memory
from graphs.properties import entries


class Messages(NamedTuple):
    """The messages of one step of a collective: `source[e]` sends `size[e]` units to `target[e]`."""

    source: np.ndarray
    target: np.ndarray
    size: np.ndarray


class Level(NamedTuple):
    """The edges (E,) from `parent` to `child` by which the shortest-path trees reach one depth.

    Trees may share an edge. Each of the T uses is an item: item t belongs to the tree of `root[t]`, and crosses `edge[t]`.
    """

    parent: np.ndarray
    child: np.ndarray
    root: np.ndarray
    edge: np.ndarray

    def add_by_edge(self, sizes: np.ndarray) -> np.ndarray:
        """Sum the items' sizes (T,) per edge, and return the message sizes (E,)."""
        return np.bincount(self.edge, sizes, len(self.parent))


class Trees:
    """A tree of shortest paths from each of n workers to all others, along directed edges.

    If there are several shortest paths, a tree takes the edge that the earlier trees use least in that step.

    Attributes:
        parent: (n, n). Entry [r, i] is the worker before i on the path from r, or r itself for i = r.
        levels: one `Level` for each depth 1, 2, ….
    """

    def __init__(self, n: int, source: np.ndarray, target: np.ndarray) -> None:
        from scipy.sparse.csgraph import shortest_path

        check_memory(f"The paths between {n} workers", 64 * n * n, "Use fewer workers, or another `by` than 'graph'")
        depth = shortest_path(_adjacency(n, source, target), unweighted=True).astype(np.int32)
        self.parent = np.repeat(np.arange(n, dtype=np.int32)[:, None], n, 1)
        load = np.zeros((depth.max() + 1, len(source)), dtype=np.int32)
        for root in np.nonzero(depth.max(1) > 1)[0]:
            target_depth = depth[root, target]
            (edges,) = np.nonzero((depth[root, source] + 1 == target_depth) & (target_depth > 1))
            edges = edges[np.lexsort((load[target_depth[edges], edges], target[edges]))]
            edges = edges[np.unique(target[edges], return_index=True)[1]]
            self.parent[root, target[edges]] = source[edges]
            load[target_depth[edges], edges] += 1
        pairs_by_depth = np.argsort(depth, axis=None, kind="stable")
        self.levels: list[Level] = []
        for at_depth in np.split(pairs_by_depth, np.bincount(depth.ravel()).cumsum()[:-1])[1:]:
            root, child = np.divmod(at_depth, n)
            codes, edge = np.unique(self.parent[root, child].astype(np.int64) * n + child, return_inverse=True)
            self.levels.append(Level(codes // n, codes % n, root, edge))

    def sum_below(self, values: np.ndarray) -> list[np.ndarray]:
        """Return for each level and item the sum of `values[root, i]` over the workers i in the subtree below the item's edge."""
        totals = np.array(values, dtype=np.float64)
        sums = []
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
        """A worker that has no path to worker 0 or no path from it, or None if the graph is strongly connected."""
        from scipy.sparse.csgraph import connected_components

        _, component = connected_components(_adjacency(self.n, self.source, self.target), connection="strong")
        (others,) = np.nonzero(component != component[0])
        return int(others[0]) if len(others) else None

    def refuse_parts(self) -> None:
        """Raise `Incompatible` unless all workers reach each other."""
        if self.unreached is not None:
            raise Incompatible(
                f"by='graph' needs a connected graph, but workers 0 and {self.unreached} do not reach each other. "
                "Use a connected graph, or another value of `by`."
            )

    @cached_property
    def outwards(self) -> Trees:
        """The trees of shortest paths from each root to all workers."""
        self.refuse_parts()
        return Trees(self.n, self.source, self.target)

    @cached_property
    def inwards(self) -> Trees:
        """The trees of shortest paths from all workers to each root. In these trees, a child sends to its parent."""
        outwards = self.outwards
        if np.array_equal(np.sort(self.target * self.n + self.source), self.source * self.n + self.target):
            return outwards
        return Trees(self.n, self.target, self.source)

    def gather(self, sizes: np.ndarray) -> list[Messages]:
        """Return the steps of an all-gather in which worker i contributes `sizes[i]` units. Each message crosses n − 1 edges."""
        return [
            Messages(level.parent, level.child, level.add_by_edge(sizes[level.root])) for level in self.outwards.levels
        ]

    def scatter(self, sizes: np.ndarray) -> list[Messages]:
        """Return the steps of an all-to-all in which worker i sends `sizes[i]` or `sizes[i, j]` units to each other worker j."""
        levels = self.outwards.levels
        if sizes.ndim == 1:
            items = [count * sizes[level.root] for level, count in zip(levels, self._receivers)]
        else:
            items = self.outwards.sum_below(sizes)
        return [Messages(level.parent, level.child, level.add_by_edge(size)) for level, size in zip(levels, items)]

    def reduce(self, sizes: np.ndarray) -> list[Messages]:
        """Return the steps of a reduce-scatter in which segment j, of `sizes[j]` units, is summed on its way to worker j."""
        return [
            Messages(level.child, level.parent, level.add_by_edge(sizes[level.root]))
            for level in self.inwards.levels[::-1]
        ]

    def sum(self, d: int, itemsize: int) -> list[Messages]:
        """Return the steps of an all-reduce of d elements of `itemsize` bytes each. The message sizes are in elements."""
        if self.sends_whole(d * itemsize, adds=True):
            return self.gather(np.full(self.n, d))
        sizes = np.diff(self.cuts(d))
        return self.reduce(sizes) + self.gather(sizes)

    def hop(self, sizes: np.ndarray, capacity: int, second: bool) -> list[Messages]:
        """Return the steps of the first or `second` hop of a compressed average.

        The segments have the given `sizes` (n,), and at most `capacity` bytes.
        """
        if self.sends_whole(self.n * capacity, adds=False):
            return [] if second else self.gather(self.n * sizes)
        return self.gather(sizes) if second else self.scatter(sizes)

    def cuts(self, d: int) -> np.ndarray:
        """Return the n + 1 boundaries that split d elements into n segments of nearly equal size."""
        return np.arange(self.n + 1) * d // self.n

    def sends_whole(self, bytes: float, adds: bool) -> bool:
        """Return whether it is cheaper to average messages of `bytes` bytes by an all-gather than in one segment per worker.

        Segments take twice the steps, but fewer bytes. A step costs its largest message plus `WORTH_A_STEP` bytes.

        Args:
            adds: whether segments are summed on their way. This is impossible for compressed segments.
        """
        gathered, scattered, reduced = self._largest
        first = reduced if adds else scattered
        return gathered.sum() * bytes <= len(first) * WORTH_A_STEP + (first.sum() + gathered.sum()) * bytes / self.n

    @cached_property
    def _receivers(self) -> list[np.ndarray]:
        """For each level and item, the number of workers in the subtree below the item's edge."""
        return self.outwards.sum_below(np.ones((self.n, self.n)))

    @cached_property
    def _largest(self) -> list[np.ndarray]:
        """The number of items in the largest message of each step, as one array each for `gather`, `scatter` and `reduce`."""
        plans = (plan(np.ones(self.n)) for plan in (self.gather, self.scatter, self.reduce))
        return [np.array([step.size.max() for step in steps]) for steps in plans]


def paths_of(schedule: Schedule) -> Paths:
    """Return the `Paths` of the graph that has every edge of any of the schedule's `rounds`."""
    n = schedule.n
    codes = np.empty(0, dtype=np.int64)
    for W in schedule._build_rounds():
        target, source, _ = entries(W)
        codes = np.union1d(codes, (source * n + target).numpy())
    return _paths_along(n, codes.tobytes())


@lru_cache(maxsize=4)  # a budget or a planner builds many networks on one graph
def _paths_along(n: int, codes: bytes) -> Paths:
    return Paths(n, *np.divmod(np.frombuffer(codes, dtype=np.int64), n))


def _adjacency(n: int, source: np.ndarray, target: np.ndarray) -> Any:
    from scipy.sparse import csr_array

    return csr_array((np.ones(len(source)), (source.astype(np.int32), target.astype(np.int32))), shape=(n, n))
