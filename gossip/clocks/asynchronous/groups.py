"""Who may meet whom in an asynchronous run, and who waits for whom."""

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from gossip.network.subset import HALF, PUSH
from graphs import Schedule

# Names a W, and the memory of what has passed along it: ("pair", i, j), ("push", i, j), ("group", number), ("all", round) or
# ("server", i). It is a plain tuple, as checkpoints hold it.
Link = tuple[Any, ...]


class Graph:
    """What the events need of a schedule: who sends to whom, and the W of a round, a group or a pair.

    Args:
        schedule: the mixing matrices; whoever receives from j in any of its rounds is a neighbour of j.
        groups: of the hybrid mode.
        by_columns: make the columns of a group's W sum to 1, not its rows: what would leave the group stays at its sender.
    """

    def __init__(self, schedule: Schedule, groups: tuple[tuple[int, ...], ...] = (), by_columns: bool = False) -> None:
        self.schedule, self.n, self.groups = schedule, schedule.n, groups
        receivers: list[set[int]] = [set() for _ in range(self.n)]
        for k in schedule.rounds:
            W = schedule(k)
            W = (W if W.is_sparse else W.to_sparse_coo()).coalesce()
            for (i, j), w in zip(W.indices().T.tolist(), W.values().tolist()):
                if i != j and w:
                    receivers[j].add(i)
        self.neighbours = [sorted(each) for each in receivers]
        self._group_weights = [self._restrict_weights(group, by_columns) for group in groups]

    def weights(self, link: Link) -> Tensor:
        """The W of a link, over the workers that mix by it."""
        kind, number = link[:2]
        if kind == "pair":
            return HALF
        if kind == "push":
            return PUSH
        if kind == "group":
            return self._group_weights[number]
        return self.schedule(number)

    def _restrict_weights(self, group: tuple[int, ...], by_columns: bool) -> Tensor:
        W = self.schedule(0).to_dense().double()[list(group)][:, list(group)]
        return W + torch.diag(1 - W.sum(0 if by_columns else 1))


class Groups:
    """The workers that wait for one another and then mix: all, none, or the graph's groups.

    Args:
        graph: who may meet whom.
        mode: "synchronous" (all are one group), "asynchronous" (each is a group), or "hybrid" (the graph's groups).
        time_message: (source, target) → seconds of a message.

    Attributes:
        members: the groups; `number`: of the group of each worker.
        outgoing_edges: of each group the edges to workers outside.
    """

    def __init__(self, graph: Graph, mode: str, time_message: Callable[[int, int], float]) -> None:
        n = graph.n
        self.members: tuple[tuple[int, ...], ...] = {
            "synchronous": (tuple(range(n)),),
            "asynchronous": tuple((i,) for i in range(n)),
            "hybrid": graph.groups,
        }[mode]
        self.number = [0] * n
        for number, group in enumerate(self.members):
            for w in group:
                self.number[w] = number
        self.outgoing_edges: list[list[tuple[int, int]]] = [[] for _ in self.members]
        for a in range(n):
            for b in graph.neighbours[a]:
                if self.number[a] != self.number[b]:
                    self.outgoing_edges[self.number[a]].append((a, b))
        self._graph, self._time_message = graph, time_message
        self._barrier_seconds: dict[tuple[int, ...], float] = {}

    def get_group(self, worker: int) -> tuple[int, ...]:
        """The group of a worker."""
        return self.members[self.number[worker]]

    def time_barrier(self, group: tuple[int, ...]) -> float:
        """Seconds in which all messages within a group arrive."""
        if group not in self._barrier_seconds:
            members = set(group)
            pairs = [(a, b) for a in group for b in self._graph.neighbours[a] if b in members]
            self._barrier_seconds[group] = max((self._time_message(a, b) for a, b in pairs), default=0.0)
        return self._barrier_seconds[group]
