"""Who meets whom, and when: the events of an asynchronous run in virtual time, a pure function of seed, graph and cost."""

import copy
import heapq
import math
from collections.abc import Callable
from typing import Any, cast

import numpy as np
import torch

from gossip import rng
from gossip.clocks.asynchronous.event import Event
from gossip.clocks.asynchronous.groups import Graph, Groups
from gossip.clocks.asynchronous.timing import Timing
from gossip.cost.model import Cost

# Entries of the queue: a gradient is done; a message has arrived; the messages of a group have; an answer is back.
DUE, MEET, PASS, BEGIN = range(4)


class EventQueue:
    """The events in the order of their times.

    A worker computes a gradient for `cost.compute` seconds. At the last of its local steps it asks a neighbour, drawn
    uniformly: the two average when its message has arrived (or it pushes half of its mass), and it goes on when the answer
    is back. In a group of several, all wait for the last, then mix by W among themselves, and one of them averages with a
    worker outside, over an edge drawn uniformly from those that leave the group. After each exchange that it has begun, a
    worker spends `cost.processing` seconds before its next gradient.

    Args:
        graph: who may meet whom.
        cost, size: seconds of gradients and messages, and bytes of a message.
        seed: of the neighbours that are drawn, and of how many local steps if `geometric`.
        meet: "average", "push", or "server": worker i sends its gradient to the server, beside worker 0, and fetches the model.
        local_steps, geometric: gradients between exchanges: so many, or that in the mean, drawn geometrically.
        interval: or as many as end within so many seconds, but at least one.
        adapt_first, wait: apply the gradient before the two average; wait for the answer, before the next one is begun.
        bound: how many steps a worker (or group) may be ahead of the slowest worker.
        modes: (round, share of time that a barrier would cost in idle workers, mode) → mode: "synchronous" (all are one group),
            "asynchronous" (each is a group), or "hybrid" (the graph's groups). Asked once a round: n · local_steps gradients.

    Attributes:
        time: virtual seconds; `updates`: gradients applied by all; `steps`: by each worker; `mode`: the current one.
        idle: virtual seconds for which each worker did not compute: it waited for stragglers, or for answers.
        staleness: a histogram: number of gradients that were applied while one was computed → how often that happened.

    >>> import graphs
    >>> queue = EventQueue(Graph(graphs.as_schedule(graphs.path(2))), Cost())  # gradients take 1 s, messages none
    >>> for _ in range(2):
    ...     for event in queue.advance():
    ...         print(event.number, event.time, event.rows, event.steps, event.begins)
    0 1.0 (0, 1) (0,) (0,)
    1 1.0 (1, 0) (1,) (1,)
    >>> queue.staleness                                               # worker 0 had applied one while 1 computed
    {0: 1, 1: 1}
    """

    PLAIN = (
        *("time", "updates", "steps", "idle", "staleness", "mode", "_queue", "_pushed", "_number", "_round", "_rounds"),
        *("_fired", "_since", "_read", "_done", "_waits", "_blocked", "_busy", "_pace", "_answered"),
    )

    def __init__(
        self,
        graph: Graph,
        cost: Cost,
        seed: int = 0,
        *,
        meet: str = "average",
        local_steps: int = 1,
        geometric: bool = False,
        interval: float | None = None,
        adapt_first: bool = False,
        wait: bool = True,
        bound: int | None = None,
        size: float = 0.0,
        modes: Callable[[int, float, str], str] = lambda round, waiting, mode: mode or "asynchronous",
    ) -> None:
        n, heard = graph.n, [[0]] * graph.n if meet == "server" else graph.neighbours
        pairs = [(i, j) for i in range(n) for j in heard[i] if i != j]
        source, target = np.array(pairs, dtype=np.int64).reshape(-1, 2).T
        cost.check(n)
        cost.links.refuse_gaps(source, target)
        if meet != "push":
            cost.links.refuse_gaps(target, source)
        self.graph, self.cost, self.seed, self.meet, self.modes = graph, cost, seed, meet, modes
        self._timing = Timing(cost, seed, n, size)
        self._message = self._timing.message
        self.local_steps, self.geometric, self.adapt_first = local_steps, geometric, adapt_first
        self.wait, self.bound, self.size, self.interval = wait, bound, size, interval
        self.time, self.updates, self.steps, self.idle = 0.0, 0, [0] * n, [0.0] * n
        self.staleness: dict[int, int] = {}
        self._queue: list[tuple] = []
        self._pushed = self._number = self._round = self._rounds = 0
        self._fired = [0] * n  # exchanges of each worker's group
        self._read = [0] * n  # gradients applied by all when its current one was begun
        self._done, self._since = [0.0] * n, [math.inf] * n  # when its last was done; its first since an exchange began
        self._waits = [False] * n  # at the barrier of its group
        self._answered = [0.0] * n  # when the answer of its last exchange is back
        self._blocked: list[int] = []  # workers that are too far ahead
        self._busy, self._pace = [0.0] * n, [0.0] * n  # seconds of the current gradient, and smoothed over all
        self._out: list[Event] = []
        self.mode = ""
        self._arrange(modes(0, 0.0, ""))
        for i in range(n):
            self._start(i)

    @property
    def next_time(self) -> float:
        """Time of the next entry of the queue."""
        return self._queue[0][0]

    def advance(self) -> list[Event]:
        """Process the next entry of the queue; returns the events that it causes, all at the same time."""
        self.time, _, kind, who, link = heapq.heappop(self._queue)
        self._out = []
        if kind == DUE:
            self._due(who[0])
        elif kind == MEET:
            self._met(who[0], link)
        elif kind == PASS:
            self._passed(who, link)
        else:
            self._emit(begins=self._begin(who))
        return self._out

    def state_dict(self) -> dict[str, Any]:
        """The event queue and all counts, in plain Python types."""
        return {name: copy.deepcopy(getattr(self, name)) for name in self.PLAIN}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Go on from there. Former versions saved no `_answered`."""
        state = {"_answered": self._answered} | state
        for name in self.PLAIN:
            setattr(self, name, copy.deepcopy(state[name]))
        self._arrange(self.mode)

    # -- what happens ----------------------------------------------------------------------------------------------

    def _due(self, i: int) -> None:
        """A gradient of i is done."""
        self._done[i] = self.time
        self._pace[i] = 0.5 * (self._pace[i] + self._busy[i]) if self._pace[i] else self._busy[i]
        if self.meet != "server" and not self._exchanges(i):
            self._apply((i,))
            self._emit(steps=(i,), begins=self._begin((i,)))
            self._release()
        else:
            self._waits[i] = True
            self._fire(self.groups.of(i))
        round = self.updates // (self.graph.n * self.local_steps)
        if round > self._round:
            self._round, top = round, max(self._pace)
            mode = self.modes(round, 1 - sum(self._pace) / len(self._pace) / top if top else 0.0, self.mode)
            if mode != self.mode:
                self._arrange(mode)
                for group in self.groups.members:
                    self._fire(group)
                self._release()

    def _fire(self, group: tuple[int, ...]) -> None:
        """If all of a group are done, they exchange."""
        if not all(self._waits[w] for w in group):
            return
        i = group[0]
        for w in group:
            self._waits[w], self._since[w] = False, math.inf
            self._fired[w] += 1
        if len(group) > 1 or self.mode == "synchronous":
            link = ("group", self.groups.number[i])
            if self.mode == "synchronous":
                link, self._rounds = ("all", self._rounds), self._rounds + 1
            self._later(self.groups.barrier(group), PASS, group, link)
        elif self.meet == "server":
            self._later(self._message(i, 0), MEET, group, ("server", i))
        else:
            choices = self.graph.neighbours[i]
            j = choices[int(self._timing.step(i, self.steps[i])[1] * len(choices))] if choices else i
            link = ("pair" if self.meet == "average" else "push", i, j)
            if not self.wait:
                self._apply(group)
                self._emit(steps=group, begins=self._begin(group))
                self._release()
                if self.meet == "average" and self.time < self._answered[i]:  # a worker begins one exchange at a time
                    return
                self._answered[i] = self.time + self._message(i, j) + self._message(j, i)
            self._later(self._message(i, j), MEET, group, link)

    def _met(self, i: int, link: tuple) -> None:
        """The message of i has arrived at the worker that it asked."""
        if link[0] == "server":
            self._apply((i,))
            self._emit(rows=(i,), link=link, steps=(i,))
            self._emit(begins=self._begin((i,)))
            self._release()
            return
        j = link[2]
        rows = (i, j) if i != j else ()
        if not self.wait:
            self._emit(rows=rows, link=link)
            return
        self._apply((i,))
        back = self._message(j, i) if link[0] == "pair" else 0.0
        begins = () if back else self._begin((i,))
        self._emit(rows=rows, link=link, steps=(i,), begins=begins, first=self.adapt_first)
        if back:
            self._push(back, BEGIN, (i,), None)
        self._release()

    def _passed(self, group: tuple[int, ...], link: tuple) -> None:
        """The messages within a group have arrived, or that of its delegate to a worker outside."""
        if link[0] in ("pair", "push"):
            self._emit(rows=link[1:], link=link)
            self._later(self._message(link[2], link[1]) if link[0] == "pair" else 0.0, BEGIN, group, None)
            return
        self._apply(group)
        out = self.groups.leaving[link[1]] if link[0] == "group" else []
        self._emit(rows=group, link=link, steps=group, begins=() if out else self._begin(group), first=True)
        if out:
            key = rng.key(self.seed, "delegate", torch.tensor(group[:1]), self._fired[group[0]])
            a, b = out[int(float(rng.uniform(key, 1)) * len(out))]
            self._later(self._message(a, b), PASS, group, ("pair" if self.meet == "average" else "push", a, b))
        self._release()

    def _apply(self, workers: tuple[int, ...]) -> None:
        """Book the gradients of some workers, applied at once."""
        for w in workers:
            stale = self.updates - self._read[w]
            self.staleness[stale] = self.staleness.get(stale, 0) + 1
            self.steps[w] += 1
        self.updates += len(workers)

    def _begin(self, workers: tuple[int, ...]) -> tuple[int, ...]:
        """Start the next gradient of these workers and return which did; the others are too far ahead and wait."""
        able = workers
        if self.bound is not None:
            # the slowest of a group counts: if each worker did alone, its group could wait for ever
            most, steps = min(self.steps) + self.bound, self.steps
            able = tuple(w for w in workers if min(steps[v] for v in self.groups.of(w)) <= most)
            self._blocked += [w for w in workers if w not in able]
        for w in able:
            self._start(w)
        return able

    def _release(self) -> None:
        """Let workers go on that waited for the slowest."""
        if self._blocked:
            waiting, self._blocked = tuple(self._blocked), []
            self._emit(begins=self._begin(waiting))

    def _start(self, w: int) -> None:
        fetch = self._message(0, w) if self.meet == "server" and self.steps[w] else 0.0
        self.idle[w] += self.time - self._done[w] + fetch
        has_exchanged = self.steps[w] > 0 and self._since[w] == math.inf
        processing = self.cost.processing if has_exchanged else 0.0
        self._since[w] = min(self._since[w], self.time)
        self._read[w], self._busy[w] = self.updates, self._timing.step(w, self.steps[w])[0]
        self._push(fetch + processing + self._busy[w], DUE, (w,), None)

    def _arrange(self, mode: str) -> None:
        """Who waits for whom from now on."""
        self.mode, self.groups = mode, Groups(self.graph, mode, self._message)

    def _exchanges(self, i: int) -> bool:
        """Whether the current local step of i is the last before an exchange."""
        if self.interval is not None:  # another one like it would end too late
            return self.time + self._busy[i] > self._since[i] + self.interval
        if self.geometric:
            return self._timing.step(i, self.steps[i])[2] * self.local_steps < 1
        return (self.steps[i] + 1) % self.local_steps == 0

    # -- the queue -------------------------------------------------------------------------------------------------

    def _later(self, delay: float, kind: int, who: tuple[int, ...], link: tuple | None) -> None:
        """After a delay; at once if there is none."""
        if delay > 0:
            self._push(delay, kind, who, link)
        elif kind == BEGIN:
            self._emit(begins=self._begin(who))
        elif kind == MEET:
            self._met(who[0], cast("tuple", link))
        else:
            self._passed(who, cast("tuple", link))

    def _push(self, delay: float, kind: int, who: tuple[int, ...], link: tuple | None) -> None:
        self._pushed += 1
        heapq.heappush(self._queue, (self.time + delay, self._pushed, kind, who, link))

    def _emit(
        self,
        rows: tuple[int, ...] = (),
        link: tuple | None = None,
        steps: tuple[int, ...] = (),
        begins: tuple[int, ...] = (),
        first: bool = False,
    ) -> None:
        if rows or steps or begins:
            self._out.append(
                Event(self._number, self.time, rows, link, steps, begins, first, self.updates - len(steps))
            )
            self._number += 1
