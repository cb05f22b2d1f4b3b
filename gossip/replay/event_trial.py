"""Runs the next event of an asynchronous run on trial. It is recorded like a round, with its workers as inputs from a table."""

import contextlib
import math
from collections.abc import Iterator
from functools import partial
from typing import Any, NoReturn, cast

import numpy as np
import torch
from torch import Tensor

from gossip import rng
from gossip.algorithm import Algorithm, State
from gossip.clocks.asynchronous import subset_state
from gossip.clocks.asynchronous.run import AsynchronousRun
from gossip.clocks.asynchronous.table import (
    KIND,
    MIXES,
    NUMBER,
    PEER,
    STARTS,
    STEP,
    STEPS,
    STEPS_FIRST,
    UPDATES,
    WORKER,
    list_events,
)
from gossip.clocks.gradient import BatchGradient
from gossip.clocks.kept_gradient import protect_gradient
from gossip.network.payload import refuse_in
from gossip.network.routing import Edges, RoutingPlan
from gossip.network.subset import HALF, SubsetNetwork
from gossip.replay.limits import Declined, find_task, is_tabulated
from gossip.replay.stand_ins import RecordingOptimizer, UnreadMeter, WatchLog, list_scheduled_options
from gossip.replay.tape import Tape
from gossip.replay.trial import BaseTrials, Outcome, hiding_round, refusing_attributes
from gossip.replay.varying import Feeding, Varying
from gossip.run.effects import Effects
from gossip.state import tree
from gossip.state.python_state import find_changes
from gossip.state.row_optimizers import RowOptimizers


class EventTrials(BaseTrials):
    """Makes the trials of an asynchronous run. In their messages, the event's worker has the number 0, and its peer 1.

    Attributes:
        rows: the table of the events that have left the queue.
        first: the loop's number for the first of them.
        position: the loop's number for the next event.
    """

    unit = "event"
    writes_last = True

    def __init__(self, run: AsynchronousRun) -> None:
        algorithm = run.algorithm._copy_with(lag_watch=WatchLog()) if run.algorithm._get_lag_watch() else run.algorithm
        super().__init__(algorithm, find_task(run))
        self._run = run
        self.rows = np.empty(0, np.int64)
        self.first = self.position = 0
        self._optimizers = cast("dict[str, RowOptimizers]", tree.optimizers(run.progress.state))
        self._scheduled = {
            name: {
                option: [Varying(partial(self._list_options, each, option))] for option in list_scheduled_options(each)
            }
            for name, each in self._optimizers.items()
        }
        self._plain_net = SubsetNetwork(run.graph.schedule, seed=run.net.seed)
        self._plain_net.enter(0, (0,), (), ())  # this sets all its attributes
        self._recording_net = _RecordingPair(run.graph.schedule, seed=run.net.seed)
        self._recording_net.meter = UnreadMeter(run.graph.n)

    @property
    def round(self) -> int:
        return self.position

    @property
    def state(self) -> Any:
        return self._run.progress

    @property
    def models(self) -> Tensor:
        return self._run.models

    def run_ordinary(self, algorithm: Algorithm | None = None) -> Outcome:
        """Return the outcome of an ordinary event, which is undone."""
        row: Any = self.rows[self.position - self.first]
        ((event,),) = list_events(row[None])
        log = self._plain_net.meter.log = []
        with self.undone(), refusing_attributes([self._plain_net]):
            try:
                self._run._try_event(event, int(row[STEP]), algorithm or self.algorithm, self._plain_net)
            finally:  # this also moves the buffer of a worker's first step into the tensors that are restored
                leaves = {name: leaf.clone() for name, leaf in tree.leaves(self.state).items()}
        is_peer = torch.arange(self._run.graph.n).ne(int(row[WORKER])).long()
        messages = [(Edges(is_peer[e.src], is_peer[e.dst], e.size), bits, count) for e, bits, count in log]
        return Outcome(leaves, None, Effects(messages))

    def evaluate_rows(self) -> tuple[Tensor, Tensor]:
        """Return the gradients of a few workers from one call for each, and from one call for all workers.

        The models and the steps are moved apart, because equal rows would hide that they depend on each other.
        """

        def evaluate(rows: Tensor) -> Tensor:
            with torch.enable_grad():
                result = self._run.gradient(x[rows], rows, steps[rows])
            return (result[0] if isinstance(result, tuple) else result).detach().clone()

        workers = self._run.workers.clone()
        chosen = torch.cat((workers[:2], workers[-2:]))
        steps = (torch.tensor(self._run._step_counts) - workers % 2).abs()
        with self.undone():
            x = self.models
            x = x + rng.uniform(rng.key(0, "rows", workers), x.shape[1], x.dtype) * (float(x.abs().max()) or 1.0) / 10
            return torch.cat([evaluate(row) for row in chosen.split(1)]), evaluate(workers)[chosen]

    # -- recordings ----------------------------------------------------------------------------------------------------

    def _run_taped(self, tape: Tape) -> Outcome:
        net = self._recording_net
        twins = {name: RecordingOptimizer(each, self._scheduled[name]) for name, each in self._optimizers.items()}
        log = net.meter.log = []
        unchanged = refusing_attributes([net, *twins.values()])
        with self.undone(), hiding_round(self._run.net), net.between_two(), unchanged, Feeding(tape), tape.recording():
            self._run_event(tape, twins)
        if net.meter.varies:
            raise Declined("the sizes of the messages vary")
        return Outcome(tree.leaves(self.state), None, Effects(log))

    def _run_event(self, tape: Tape, twins: dict[str, Any]) -> None:
        """Do what `AsynchronousRun._run_events` does for one event, with its workers in tensors. Write to the state last."""
        memory, net = self._run._memory, self._recording_net
        state, gradients, due, losses = self._run.progress
        event = tape.feed(self._tabulate_events)
        kind = int(event[KIND])  # this condition gives each kind a path
        worker = event[WORKER : WORKER + 1]
        rows = event[WORKER : PEER + 1] if kind & MIXES else worker
        slots = tape.feed(self._tabulate_slots) if kind & MIXES and memory else None
        part = subset_state.gather_state(state, rows, subset_state.GatherBuffers(), memory, slots)
        net.place(rows, event[NUMBER])
        updates = []  # tensors with a row for each worker, and this worker's new row
        if kind & MIXES and not kind & STEPS_FIRST:
            part = self.algorithm.communicate(part, net)
        if kind & STEPS:
            updates += [(losses, due[worker]), *self._step(part, worker, twins)]
        if kind & MIXES and kind & STEPS_FIRST:
            part = self.algorithm.communicate(part, net)
        if kind & STARTS:
            updates += zip((gradients, due), self._evaluate(tape, self.algorithm.params(part)[:1], worker, event))
        if any(each.is_state and each.writes for each in tape.memories.values()):
            raise Declined("an event changes a tensor that all workers share. Give it a row for each worker")
        subset_state.scatter_state(state, rows, part, memory, slots)
        for leaf, row in updates:
            leaf.index_copy_(0, worker, row)

    def _step(self, part: State, worker: Tensor, twins: dict[str, Any]) -> list[tuple[Tensor, Tensor]]:
        """Take the local step in the first row of `part`. Return the optimizers' buffers, each with the worker's new row."""
        stacks = {name: twin.tensors for name, twin in twins.items()}
        for name, twin in twins.items():
            twin.optimizer.state[twin._param] = {key: stack[worker] for key, stack in stacks[name].items()}
        stepping = tree.replace_optimizers(subset_state.view_first_rows(part, 1), twins)
        g = self._run.progress.gradients[worker]
        grad = protect_gradient(self.algorithm, BatchGradient(lambda x: g))
        subset_state.write_back(stepping, self.algorithm.compute(stepping, grad))
        for twin in twins.values():
            twin.check_options()
        return [(stacks[name][key], row) for name, twin in twins.items() for key, row in twin.tensors.items()]

    def _evaluate(self, tape: Tape, x: Tensor, worker: Tensor, event: Tensor) -> tuple[Tensor, Tensor]:
        """Return the gradient (1, d) that the worker starts at x, and its loss (1,)."""
        if is_tabulated(self.task):
            result = cast("Any", self.task)._gradient_from(x, tape.feed(self._tabulate_samples), worker)
        else:
            with torch.enable_grad():
                result = self._run.gradient(x.clone(), worker, event[STEP : STEP + 1])
        g, loss = result if isinstance(result, tuple) else (result, math.nan)
        refuse_in(g)
        return g.detach(), torch.as_tensor(loss).detach().double().expand(1)

    # -- tables --------------------------------------------------------------------------------------------------------

    def _tabulate_events(self, first: int, count: int) -> Tensor:
        return torch.from_numpy(self.rows[first - self.first :][:count])

    def _tabulate_slots(self, first: int, count: int) -> Tensor:
        """Return the places (count, 2) that the worker and its peer have among each other's neighbours."""
        neighbours = self._run.graph.neighbours
        pairs = self._tabulate_events(first, count)[:, WORKER : PEER + 1].tolist()
        return torch.tensor([(neighbours[i].index(j), neighbours[j].index(i)) if i != j else (0, 0) for i, j in pairs])

    def _tabulate_samples(self, first: int, count: int) -> Tensor:
        workers, steps = self._tabulate_events(first, count)[:, [WORKER, STEP]].T
        begin = torch.tensor(self._run.queue.steps).scatter_reduce_(0, workers, steps, "amin")
        places = steps - begin[workers]
        return cast("Any", self.task)._tabulate(begin, int(places.max()) + 1)[places, workers, None]

    def _list_options(self, optimizer: RowOptimizers, name: str, first: int, count: int) -> list[float]:
        options, places = self._run._look_up_options(optimizer, self._tabulate_events(first, count)[:, UPDATES].numpy())
        tabulated = {"params", *list_scheduled_options(optimizer)}
        if any(find_changes(optimizer.optimizer.param_groups[0], each).keys() - tabulated for each in options):
            raise Declined("a scheduler changes more than the rate and the momentum")
        return np.array([float(each[name]) for each in options])[places].tolist()


class _RecordingPair(SubsetNetwork):
    """The network of a recorded event. It routes and meters between the workers 0 and 1, whichever they stand for."""

    _pair_plan: RoutingPlan | None = None  # it is kept, because NumPy fills its caches

    @contextlib.contextmanager
    def between_two(self) -> Iterator[None]:
        """Hold an exchange open. The number of an exchange depends on how ordinary events are batched, so it cannot be read."""

        def decline(first: int, count: int) -> NoReturn:
            raise Declined("an event reads net.round. Count in a tensor of the state")

        self.enter(0, (0, 1 % self.n), [(HALF, (0, 1))], (0, 0), HALF)
        self.plan = self._pair_plan = self._pair_plan or self.plan  # before `place`
        self.round = cast("int", Varying(decline))
        try:
            yield
        finally:
            self.place(torch.arange(2), torch.tensor(0))  # the event's tensors would count as kept
            self.leave()

    def place(self, workers: Tensor, number: Tensor) -> None:
        """Set the workers and the number of the event, from which the keys are derived."""
        self.workers = self._subset = workers
        self._events = number.expand(2)
