"""A run under the asynchronous clock: it carries out events in batches, on the rows that each batch concerns."""

import math
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import Tensor

from gossip import checkpoint
from gossip.algorithm import Algorithm
from gossip.checkpoint.schema import readable
from gossip.clocks.asynchronous.event import Event
from gossip.clocks.asynchronous.events import EventQueue
from gossip.clocks.asynchronous.row_optimizers import RowOptimizers, is_outer_optimizer
from gossip.clocks.asynchronous.server import Server, fetch, push_gradient
from gossip.clocks.asynchronous.subset_state import (
    RowBuffers,
    changed,
    gather,
    head,
    put,
    spread,
    write,
)
from gossip.clocks.asynchronous.waves import Waves
from gossip.clocks.gradient import StaleGradient
from gossip.clocks.reweighting import step_scale
from gossip.clocks.rounds import checked_gradient
from gossip.devices import upload
from gossip.network.payload import NotFinite, naming, refuse_in
from gossip.network.subset import HALF, PUSH, SubsetNetwork
from gossip.state import tree
from gossip.state.optimizer import OptimizerFactory

# Rows (k, d), their workers (k,) and local steps (k,) → gradients (k, d), or (gradients, losses (k,)).
WorkerGradient = Callable[[Tensor, Tensor, Tensor], Any]

WINDOW = 2  # events planned ahead, per worker; more do not make fewer calls
TOGETHER = 4 << 20  # bytes of models in one call: more calls cost time, and larger ones leave the processor's cache


class Progress(NamedTuple):
    """state: the algorithm's; gradients, due: computed and not applied yet, and their losses; losses: of the last applied."""

    state: Any
    gradients: Tensor
    due: Tensor
    losses: Tensor


class AsynchronousRun:
    """An asynchronous run, in one process or in many. All processes compute the same events and carry them out in one order.

    The gradients of all workers that have begun one are evaluated in one call, each at the model that was kept when it was
    begun. Events of different workers commute, so they are carried out together (`Waves` says which): the result is the same as
    one by one in the order of their times.

    Schedules follow the run's progress. A gradient is applied at the learning rate of the workers' mean number of steps.

    Args:
        gradient: (x (k, d), workers (k,), steps (k,)) → gradients (k, d), or (gradients, losses).
        queue: who meets whom, and when.
        net: the network, which is restricted to the workers that take part in an exchange.
        x: the hosted workers' start (m, d); taken over.
        weigh: multiply a worker's steps by its push-sum weight.
        reweight: multiply a worker's steps by mean steps / own steps.

    Attributes:
        queue: its `time`, `updates`, `steps`, `idle`, `staleness`.
        net: the network, with its meter.
        progress: the hosted workers' state.
    """

    def __init__(
        self,
        algorithm: Algorithm,
        gradient: WorkerGradient,
        queue: EventQueue,
        net: SubsetNetwork,
        x: Tensor,
        weigh: bool = False,
        reweight: bool = False,
    ) -> None:
        self.algorithm, self.gradient, self.queue, self.net = algorithm, gradient, queue, net
        self.graph, self.meet, self._weigh = queue.graph, queue.meet, weigh
        self._reweight = reweight
        self.workers = self.net.placement.rows
        self._at = [-1] * self.graph.n  # a worker's row here
        for row, w in enumerate(self.workers.tolist()):
            self._at[w] = row
        m = len(x)
        self._memory = algorithm.memory
        self._slots = 2 + max(map(len, self.graph.neighbours))  # one for each neighbour, the group, and all
        if self.meet == "server":
            factory: OptimizerFactory = getattr(algorithm, "optimizer")  # noqa: B009
            state: Any = Server(x, x.clone(), RowOptimizers(factory, x))
        else:
            state = spread(algorithm.init(x, net), self._slots, self._memory)
        self._scheduled = self._find_scheduled(state)
        unknown = torch.full((m,), math.nan, dtype=torch.float64)
        self.progress = Progress(state, torch.zeros_like(x), unknown, unknown.clone())
        self._counts = [0] * m  # local steps made
        self._where = self._models(state).clone()  # where gradients were begun that are not evaluated yet, and …
        self._begun = dict.fromkeys(range(m))  # … by which rows, in this order
        self._waves = Waves(range(self.graph.n), self.meet == "server")
        self._buffers, self._meetings = RowBuffers(), 0
        row_bytes = x[0].numel() * x.element_size()
        self._together = max(1, TOGETHER // row_bytes)
        self._window = WINDOW * max(8, self.graph.n)

    @property
    def models(self) -> Tensor:
        """The hosted workers' models (m, d), a live view."""
        return self._models(self.progress.state)

    def _models(self, state: Any) -> Tensor:
        return state.x if self.meet == "server" else self.algorithm.params(state)

    def _find_scheduled(self, state: Any) -> list[tuple[RowOptimizers, int]]:
        """Each optimizer with a scheduler, and how many gradients of all workers make one step of it."""
        found = []
        for optimizer in tree.optimizers(state).values():
            if isinstance(optimizer, RowOptimizers) and optimizer.scheduler is not None:
                is_outer = is_outer_optimizer(optimizer, self.algorithm)
                found.append((optimizer, self.graph.n * (self.queue.local_steps if is_outer else 1)))
        return found

    def set_progress(self, rows: list[int], updates: list[int]) -> None:
        """Give each row the learning rates of the moment at which all workers together had applied so many gradients."""
        for optimizer, period in self._scheduled:
            optimizer.set_progress(rows, [count // period for count in updates])

    def scale_of(self, row: int, updates: int) -> float:
        """The factor of a row's next step, when all workers together have applied so many gradients."""
        return step_scale(self._counts[row], updates / self.graph.n) if self._reweight else 1.0

    def advance(self, updates: float = math.inf, seconds: float = math.inf) -> None:
        """Go on until all workers together have applied so many gradients, or until a virtual time."""
        if updates == seconds == math.inf:
            raise ValueError(
                "updates and seconds are both infinite. An asynchronous run has no end of its own. Give one of the two."
            )
        queue, waves = self.queue, self._waves
        while True:
            while waves.left < self._window and queue.updates < updates and queue.next_time <= seconds:
                waves.add(queue.advance())
            if not waves.left:
                break
            if wave := waves.pop():
                self._carry_out(wave)
            else:
                self.evaluate_begun()
        self.net.leave()

    def table(self, round: int = 0) -> dict[str, Any]:
        """A checkpoint, see `gossip.checkpoint`: all workers' rows, gradients not applied yet, and the event queue."""
        return checkpoint.gathered(self.part(round), self.net)

    def part(self, round: int = 0) -> dict[str, Any]:
        """The part of `table` that this process hosts, as views."""
        self.evaluate_begun()
        return checkpoint.part(self.progress, self.net, round) | {"trace": self.queue.state_dict()}

    def restore(self, table: dict[str, Any]) -> int:
        """Go on from a checkpoint, in whatever placement; returns its round."""
        if "trace" not in table:
            raise ValueError(
                "The checkpoint was saved by a synchronous run, which has no event queue. A run goes on under its own clock. "
                "Resume it with clock=lockstep."
            )
        round = checkpoint.restore(table, self.progress, self.net)
        with readable("trace"):
            self.queue.load_state_dict(table["trace"])
        self._counts = [self.queue.steps[w] for w in self.workers.tolist()]
        self._begun.clear()
        self._waves.evaluated()
        return round

    # -- what is carried out together --------------------------------------------------------------------------------

    def _carry_out(self, wave: list[Event]) -> None:
        """Carry out events of different workers."""
        kinds: dict[tuple, list[Event]] = {}
        for event in wave:
            kinds.setdefault((bool(event.rows), bool(event.steps), event.first), []).append(event)
        for events in kinds.values():
            for i in range(0, len(events), self._together):
                self._fire(events[i : i + self._together])

    # -- carrying out ----------------------------------------------------------------------------------------------

    def _fire(self, wave: list[Event]) -> None:
        """Events of one kind whose workers are disjoint."""
        if self.meet == "server":
            for event in wave:
                if event.steps:
                    push_gradient(self, event)
                else:
                    fetch(self, event)
            return
        self._meetings += 1
        mixes, first = bool(wave[0].rows), wave[0].first
        pairs = HALF if self.meet == "average" else PUSH
        if mixes and all(e.link and e.link[0] in ("pair", "push") for e in wave):
            workers = [e.rows[0] for e in wave] + [e.rows[1] for e in wave]
        else:
            pairs, workers = None, list(dict.fromkeys([w for e in wave for w in (*e.steps, *e.rows, *e.begins)]))
        p, at, alone = self.progress, self._at, self.net.placement.alone
        here = workers if alone else [w for w in workers if at[w] >= 0]
        if not here:
            return
        index = torch.tensor(here if alone else [at[w] for w in here])
        stepping = len([w for e in wave for w in e.steps if alone or at[w] >= 0])  # they come first
        beginning = {w for e in wave for w in e.begins}
        begins = [i for i, w in enumerate(here) if w in beginning] if beginning else []
        if not mixes and not stepping:
            self._begin(index, self._buffers.select("(models)", self.models, index))
            return
        slots = self._places(wave, here) if mixes and self._memory else None
        scales = self._follow_progress(wave, here, stepping) if self._scheduled or self._reweight else None
        part = gather(p.state, index, self._buffers, self._memory, slots)
        if stepping and (first or not mixes):
            self._compute(part, index[:stepping], scales)
        if mixes:
            self.net.enter(self._meetings, workers, *self._links(wave, workers, pairs), pairs)
            with naming(self.net.workers):
                part = self.algorithm.communicate(part, self.net)
        if stepping and mixes and not first:
            self._compute(part, index[:stepping], scales)
        put(p.state, index, part, self._memory, slots)
        if begins:
            models = self.algorithm.params(part)
            if begins[-1] == len(begins) - 1:
                self._begin(index[: len(begins)], models[: len(begins)])
            else:
                some = torch.tensor(begins)
                self._begin(index[some], models[some])

    def _follow_progress(self, wave: list[Event], here: list[int], stepping: int) -> Tensor | None:
        """Set the learning rates of the workers here. With `reweight`, return the factors (stepping, 1) of their steps."""
        of_worker = {w: event.updates for event in wave for w in (*event.steps, *event.rows, *event.begins)}
        rows, updates = [self._at[w] for w in here], [of_worker[w] for w in here]
        self.set_progress(rows, updates)
        if not self._reweight:
            return None
        scales, like = list(map(self.scale_of, rows[:stepping], updates)), self.progress.gradients
        return upload(torch.tensor(scales, dtype=like.dtype, device="cpu")[:, None], like.device)

    def _links(self, wave: list[Event], workers: list[int], pairs: Tensor | None) -> tuple[list, list[int]]:
        """Each link's W and the places of its workers; and the number of each worker's event."""
        if pairs is not None:
            k = len(wave)
            return [(pairs, (i, i + k)) for i in range(k)], [e.number for e in wave] * 2
        place = {w: i for i, w in enumerate(workers)}
        number = {w: e.number for e in wave for w in e.rows}
        weights = [(self.graph.weights(e.link), [place[w] for w in e.rows]) for e in wave if e.link]
        return weights, [number[w] for w in workers]

    def _begin(self, rows: Tensor, models: Tensor) -> None:
        """These rows begin a gradient, at these models."""
        q = len(self._begun)
        self._where[q : q + len(rows)] = models
        self._begun.update(dict.fromkeys(rows.tolist()))

    def _compute(self, part: Any, rows: Tensor, scales: Tensor | None) -> None:
        """The algorithm's local work on the first rows of a gathered state, with the gradients that they began."""
        g = self._gradients(rows)
        some = head(part, len(rows))
        optimizers: Any = tree.optimizers(some).values() if self._weigh or self._reweight else ()
        for optimizer in optimizers:  # they change the step, as tracked gradients must add up to those of all workers
            optimizer.factor, optimizer.scale = some.w if self._weigh else None, scales
        grad = StaleGradient(g, self.algorithm.params(some), self.algorithm)
        changed(some, self.algorithm.compute(some, grad))

    def _gradients(self, rows: Tensor) -> Tensor:
        """The gradients that these rows began."""
        for row in rows.tolist():
            self._counts[row] += 1
        self.progress.losses[rows] = self.progress.due[rows]
        return self._buffers.select("(gradients)", self.progress.gradients, rows)

    def evaluate_begun(self) -> None:
        """Compute the gradients of all who have begun one. Then their buffers do not depend on how events were batched."""
        self._waves.evaluated()
        if not self._begun:
            return
        p, rows = self.progress, torch.tensor(list(self._begun))
        models, steps = self._where[: len(rows)], torch.tensor(self._counts)[rows]
        with torch.enable_grad():  # the task may use autograd
            result = checked_gradient(self.gradient, models, self.workers[rows], steps)
        g, losses = result if isinstance(result, tuple) else (result, None)
        try:
            refuse_in(g)
        except NotFinite as error:  # it would spread to all workers by the next exchanges
            where = f" in the gradient of local step {int(steps[error.row]) + 1}"
            raise error.of(self.workers[rows], where) from None
        write(p.gradients, rows, g.detach())
        if losses is not None:
            p.due[rows] = torch.as_tensor(losses).detach().to(p.due)
        self._begun.clear()

    def _places(self, wave: list[Event], here: list[int]) -> Tensor:
        """Where each row's memory of its link lies."""
        place = {}
        for e in wave:
            if e.link and e.link[0] in ("pair", "push"):
                _, i, j = e.link
                place[i], place[j] = self.graph.neighbours[i].index(j), self.graph.neighbours[j].index(i)
            elif e.link:
                place |= dict.fromkeys(e.rows, self._slots - (1 if e.link[0] == "all" else 2))
        return torch.tensor([place[w] for w in here])
