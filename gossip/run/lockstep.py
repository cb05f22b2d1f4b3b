"""The driver of rounds in lockstep, with their faults, attacks and simulated time. `simulate` and the command iterate over it."""

import contextlib
import logging
import math
from collections.abc import Callable, Collection, Iterator
from dataclasses import replace
from itertools import compress
from typing import Any

import torch
from torch import Tensor

from gossip.algorithm import Algorithm, State
from gossip.byzantine.attacked import AttackedNetwork
from gossip.clocks.gradient import BatchGradient, SelectableGradient
from gossip.clocks.idle import find_model_rows, has_idle_workers
from gossip.clocks.interval import compute_interval, with_row_optimizers
from gossip.clocks.rounds import Rounds, checked_gradient
from gossip.cost.intervals import Intervals
from gossip.cost.timeline import Timeline
from gossip.cost.watch import Watch
from gossip.faults import Faults, Kill, Subgraph
from gossip.membership.group import Status, View, describe_workers
from gossip.membership.handover import choose_donors
from gossip.membership.recovery import recover
from gossip.membership.schedules import restrict
from gossip.network.network import Network
from gossip.network.placement import Placement
from gossip.network.skipping import SkippingNetwork, choose_network
from gossip.network.transports.transport import Transport
from gossip.network.verify import verify
from gossip.oracle.buffers import buffers_of
from gossip.run.activity import ActiveRowsGradient, Activity
from gossip.run.cuts import Cuts, find_detours, get_lines
from gossip.run.options import RunOptions
from gossip.state.layout import Layout
from gossip.state.sources import is_handed_on
from graphs import Schedule
from graphs.numbers import whole

log = logging.getLogger("gossip")
BITS, MESSAGES, LEFT_OUT = range(3)  # the columns of `LockstepRun.counts`


class LockstepRun:
    """Rounds of an algorithm on a task, for all workers or for those that this process hosts.

    A planned fault takes place at the beginning of its round. The algorithm then restarts on the network that is left,
    unless only links that it does not use have changed.

    Args:
        task: a `gossip.Task` or its gradient function, which may return the gradients without losses.
        algorithm: prepared, see `gossip.prepare`.
        schedule: of all n workers, without faults.
        x: (m, d), the rows at which the hosted workers start; owned from now on.
        options: everything else that defines the run.
        placement, transport: which rows are here, and the other processes; None if all rows are here.

    Attributes:
        engine: the algorithm's state and the order of its round.
        net: the network of the workers that are left.
        alive: their ids, in the order of its rows.
        workers: (m,) the ids of those that are hosted here.
        losses: (m,) of their last batches.
        activity: the steps that each worker has taken, if the algorithm has idle workers; else None.
        intervals: with an `interval`, the steps of each worker in each round; else None.
        retired: (n, 3) the `counts` of each worker from before its last death, which are in no meter.

    >>> import gossip, graphs
    >>> ring, options = graphs.as_schedule(graphs.ring(4)), RunOptions(faults=Faults(Kill(2, round=1)))
    >>> run = LockstepRun(lambda x, workers, step: x, gossip.DPSGD(), ring, torch.ones(4, 1), options)
    >>> run.advance_to(2)
    >>> run.alive, run.models.shape
    ((0, 1, 3), torch.Size([3, 1]))
    """

    def __init__(
        self,
        task: Any,
        algorithm: Algorithm,
        schedule: Schedule,
        x: Tensor,
        options: RunOptions,
        placement: Placement | None = None,
        transport: Transport | None = None,
    ) -> None:
        self.task, self.algorithm, self.schedule, self.options = task, algorithm, schedule, options
        self.transport, self.faults = transport, options.faults or Faults()
        self.gradient: Callable[[Tensor, Tensor, Any], Any] = getattr(task, "gradient", task)
        self.buffers = buffers_of(task)
        self.buffers.reset()
        # If a function chooses the local steps, only the last one of a round counts for the engine.
        self.local_steps = 1 if callable(options.local_steps) else options.local_steps
        self._uncounted_steps = 0
        self.activity = Activity(schedule.n) if has_idle_workers(algorithm) else None
        self._active_gradient = ActiveRowsGradient()
        self.intervals: Intervals | None = None
        self.timeline = None
        if (cost := options.cost) is not None:
            if options.interval:  # all steps of a round count as one, for the timeline as for the engine
                cost.check(schedule.n)
                self.intervals = Intervals(cost.work, schedule.n, options.interval)
                cost = replace(cost, work=self.intervals)
            self.timeline = Timeline(cost, schedule.n, self.local_steps, options.overlap)
        self.watch: Watch | None = None
        self.alive = tuple(range(schedule.n))
        self.retired = torch.zeros(schedule.n, 3, dtype=torch.int64)
        self.cuts = Cuts(self.faults, algorithm, schedule, options.cost)
        self.returned: set[Kill] = set()  # deaths whose return has taken place
        self._rounds_with_faults = set(self.faults.changes(math.inf))  # those that have not begun yet
        self.start(x, placement)

    def start(self, x: Tensor, placement: Placement | None) -> None:
        """Build the network and the state, and apply the faults of round 0."""
        remaining = self.restrict(self.alive, -1)
        if placement is not None and self.transport is not None:
            verify(remaining.schedule, placement.blocks, plans=64)
        self.connect(remaining.workers, remaining.schedule, placement)
        self.engine = self.make_engine(x, self.net)
        self.apply_changes()

    def make_engine(self, x: Tensor, net: Network) -> Rounds:
        """The rounds of workers that start at x. Cuts that the algorithm cannot run with are refused."""
        layout = getattr(self.task, "layout", None)
        net.used_graph = net.used_own_links = False
        state = self.make_state(x, net)
        self.cuts.note_start(net)
        self.cuts.check()
        return Rounds(
            self.algorithm,
            net,
            state,
            local_steps=self.local_steps,
            overlap=self.options.overlap,
            where=layout.not_finite if isinstance(layout, Layout) else lambda rows: "",
        )

    def make_state(self, x: Tensor, net: Network) -> State:
        """The algorithm's state for workers that start at x."""
        state = self.algorithm.init(x, net)
        return state if self.intervals is None else with_row_optimizers(self.algorithm, state)

    def connect(self, workers: tuple[int, ...], schedule: Schedule, placement: Placement | None = None) -> Network:
        """Replace the network by one of these workers. With a transport and no placement, each has a process."""
        options, transport = self.options, self.transport
        if self.watch is not None:
            _ = self.watch.timeline  # reads the old network's meter before that is gone
        if placement is None and transport is not None:
            placement = Placement.even(len(workers), len(workers), transport.rank)
        if options.attack is None:
            net = choose_network(options.nonfinite, self.algorithm)(schedule, placement, transport, options.seed)
        else:
            net = AttackedNetwork(schedule, options.attack, options.seed)
        net.background = bool(options.overlap) and transport is not None
        net.meter.ids = workers
        self.cuts.watch(net, workers)
        self.net, self.alive = net, workers
        self.workers = torch.tensor(workers)[net.workers]
        self.losses: Any = torch.full((len(net.workers),), math.nan)
        self.watch = None if self.timeline is None else Watch(self.timeline, net, workers)
        return net

    # -- measurements ----------------------------------------------------------------------------------------------

    @property
    def round(self) -> int:
        """Rounds done."""
        return self.engine.rounds

    @property
    def steps(self) -> int:
        """Local steps of a worker. With an `interval`, all those of a round count as one, as under `gossip.wrap`."""
        return self.engine.steps + self._uncounted_steps

    @property
    def mean_steps(self) -> float:
        """The mean of `step_counts`."""
        if self.intervals is not None:
            return float(self.intervals.count_steps(self.round).mean())
        return self.steps

    @property
    def step_counts(self) -> list[int]:
        """Local steps of each of the n workers. Those that an absent or idle worker has missed count too."""
        if self.intervals is not None:
            return self.intervals.count_steps(self.round).tolist()
        return [self.steps] * self.schedule.n

    @property
    def stepped(self) -> Tensor | None:
        """(m,) bool, whose `losses` are of the last local step; None unless the algorithm has idle workers."""
        return self.engine.stepped

    @property
    def models(self) -> Tensor:
        """(m, d) the models here."""
        return self.engine.models

    @property
    def counts(self) -> Tensor:
        """(m, 3) of each worker here since it last joined: bits and messages sent, and exchanges that left it out."""
        net, meter = self.net, self.net.meter
        left_out = net.left_out if isinstance(net, SkippingNetwork) else torch.zeros_like(net.workers)
        return torch.stack((meter.bits[net.workers], meter.messages[net.workers], left_out), 1)

    @property
    def bits(self) -> Tensor:
        """(m,) bits that each worker here has sent, on all networks."""
        return self.retired[self.workers, BITS] + self.net.meter.bits[self.net.workers]

    @property
    def simulated(self) -> float | None:
        """Simulated seconds; every process must ask in the same round."""
        return None if self.watch is None else self.watch.timeline.seconds

    # -- rounds ----------------------------------------------------------------------------------------------------

    def advance_to(self, stop: int) -> None:
        """Run rounds until `stop` are done."""
        while (round := self.engine.rounds) < stop:
            if round in self._rounds_with_faults:
                self._rounds_with_faults.remove(round)
                if not self.apply_changes():
                    return
            self.run_round()

    def run_round(self) -> None:
        """The local steps of one round, and its exchange."""
        round, first_step = self.engine.rounds, self.steps
        count = self.options.local_steps
        if callable(count):
            count = whole("local_steps", count(round, self.models), 1)
        if self.activity is not None:
            self.activity.of_round.clear()
        for steps_to_follow in reversed(range(count)):
            self.compute(counts=steps_to_follow < self.local_steps)
        self.exchange()
        if self.watch is not None:
            active = None if self.activity is None else torch.stack(self.activity.of_round)
            self.watch.round(round, range(first_step, first_step + count), active)

    def compute(self, counts: bool = True) -> None:
        """One local step; with an `interval`, all local steps of a round."""
        if self.intervals is not None:
            steps = self.intervals.count_steps(self.round + 1) - self.intervals.count_steps(self.round)
            compute_interval(self.engine, self.intervals, self.workers, self._make_gradient)
            self._count_activity(torch.from_numpy(steps)[self.workers])
            return
        step = self.steps
        if self.activity is None:
            grad = BatchGradient(lambda x: checked_gradient(self._evaluate, x, step), self._without_side_effects)
        else:
            grad = SelectableGradient(lambda rows: self._make_gradient(rows, step))
        self.engine.compute(grad, counts)
        self._count_activity(1)
        if not counts:
            self._uncounted_steps += 1

    def _count_activity(self, steps: int | Tensor) -> None:
        if self.activity is not None and self.stepped is not None:
            self.activity.count(self.workers, self.stepped, steps)

    def exchange(self) -> None:
        """The exchange of the models, and then of the buffers."""
        self.engine.exchange()
        if self.buffers:
            self.buffers.exchange(self.net, self.workers, self.options.mix_buffers)
            if (
                self.transport is None
            ):  # processes would have to wait for each other, so they ask only when they evaluate
                self.note_trainers()

    def note_trainers(self) -> None:
        """Tell the buffers whose rows make up the model, and who has trained it. Every process must call it."""
        counted = None
        if self.activity is not None and self.buffers and not self.options.mix_buffers:
            counted = find_model_rows(self.algorithm, self.engine.state)
        if counted is None:
            self.buffers.trainers = self.buffers.model_workers = None
            return
        stepped = torch.zeros_like(counted) if self.stepped is None else self.stepped
        counted, stepped = self.net.gather(torch.stack((counted, stepped), 1)).T
        self.buffers.model_workers = frozenset(compress(self.alive, counted.tolist()))
        if stepped.any():  # else the former trainers stay, as after a restart
            trainers = frozenset(compress(self.alive, stepped.tolist()))
            self.buffers.trainers = trainers if is_handed_on(counted, stepped) else None

    def _evaluate(self, x: Tensor, step: int) -> Any:
        result = self.gradient(x, self.workers, step)
        if isinstance(result, tuple):
            self.losses = result[1]
        return result

    def _make_gradient(self, rows: slice | Tensor, steps: int | Tensor) -> BatchGradient:
        """The `grad` of some of the hosted rows, at one local step or each at its own."""

        def evaluate(x: Tensor) -> Any:
            if isinstance(rows, slice):
                result = checked_gradient(self.gradient, x, self.workers[rows], steps)
            else:
                result = self._active_gradient.evaluate(self.gradient, x, rows, steps, self.models, self.workers)
            if isinstance(result, tuple):
                losses = torch.as_tensor(result[1]).detach()
                self.losses = self.losses.to(losses)
                self.losses[rows] = losses
            return result

        return BatchGradient(evaluate, self._without_side_effects)

    @contextlib.contextmanager
    def _without_side_effects(self) -> Iterator[None]:
        """Evaluations inside change neither the buffers nor the recorded loss."""
        losses = self.losses.clone() if isinstance(self.losses, Tensor) else self.losses
        with self.buffers.unchanged():
            yield
        self.losses = losses

    # -- planned faults --------------------------------------------------------------------------------------------

    @property
    def cut(self) -> frozenset[tuple[int, int]]:
        """The links that are cut now."""
        return self.cuts.present

    def restrict(self, workers: tuple[int, ...], round: int) -> Subgraph:
        """The workers that go on and their schedule, with the links that work in a round."""
        self._set_cut(self.faults.cut(round))
        cut = self.cuts.select_edges(self.cut, workers)
        return restrict(self.schedule, workers, self.algorithm, cut=cut, loss=self.faults.loss, seed=self.options.seed)

    def _set_cut(self, cut: frozenset[tuple[int, int]]) -> None:
        """Note the links that are cut from now on, and send routed traffic round them."""
        lines = get_lines(self.options.cost)
        if cut != self.cut and lines is not None and self.timeline is not None:
            if self.watch is not None:
                _ = self.watch.timeline  # times the rounds so far on the former lines
            self.timeline.cut_lines(find_detours(cut, lines))
        self.cuts.set_present(cut)

    def check_plan_again(self) -> None:
        """Compare the workers and links with the plan before the next round, as after a resume."""
        self._rounds_with_faults.add(self.round)

    def apply_changes(self) -> bool:
        """Apply the deaths, returns and cuts that are due; False if the rounds cannot go on here."""
        round, alive = self.round, set(self.alive)
        planned = set(self.faults.alive(self.schedule.n, round))
        due_returns = {
            kill for kill in self.faults.kills if kill.back is not None and kill.back <= round
        } - self.returned
        dying = sorted(alive - planned)
        returning = sorted({kill.worker for kill in due_returns} & (planned - alive))
        if dying or returning:
            return self.change_members(dying, returning)
        cut = self.faults.cut(round)
        if self.cuts.select_edges(cut, self.alive) == self.cuts.select_edges(self.cut, self.alive):
            self._set_cut(cut)
        else:
            self.change_graph(self.restrict(self.alive, round))
        return True

    def change_graph(self, remaining: Subgraph) -> None:
        """Go on with the same workers on another schedule."""
        if self.cuts.needs_restart(self.engine) or remaining.workers != self.alive:
            self.restart(remaining)
        else:  # a restart would drop the algorithm's memory, although its messages stay the same
            self.net.schedule = remaining.schedule

    def change_members(self, dying: list[int], returning: list[int]) -> bool:
        """Go on without some workers and with others; returns as `apply_changes`."""
        remaining = self.restrict(tuple(sorted({*self.alive, *returning} - {*dying})), self.round)
        if dying:
            self.report_loss(dying, remaining, self.round)
        if returning:
            self.report_return(returning, self.round)
        self.retire(set(self.alive) - set(remaining.workers))
        self.restart(remaining)
        return True

    def retire(self, workers: Collection[int]) -> None:
        """Keep the counts of workers that are about to leave. Every process must call it."""
        if self.activity is not None:
            self.activity.gather(self.net, self.workers)
        leaving = [row for row, worker in enumerate(self.alive) if worker in workers]
        self.retired[torch.tensor(self.alive)[leaving]] += self.net.gather(self.counts)[leaving]

    def restart(self, remaining: Subgraph) -> None:
        """Restart the algorithm on the workers that are left: each from its own model, a returning one from a neighbour's."""
        row_of = {worker: row for row, worker in enumerate(self.alive)}
        statuses = {w: Status(self.engine.steps, phase="paused") for w in remaining.workers if w in row_of}
        newcomers = tuple(w for w in remaining.workers if w not in row_of)
        view = View(0, remaining.workers, remaining.schedule, self.transport, statuses, newcomers)
        donors = choose_donors(view, statuses or row_of)
        if self.transport is None:
            rows = torch.tensor([row_of[donors.get(w, w)] for w in remaining.workers])
        else:  # a process hosts one worker
            rows = torch.tensor([0])
        self.buffers.update(donors, self.buffers.of(donors.values()))
        recover(self.engine, view, self.connect(remaining.workers, remaining.schedule), self.models[rows], rows)
        self.cuts.check_restart(self.net)

    def report_loss(self, lost: list[int], remaining: Subgraph, round: int) -> None:
        """Announce deaths, and the workers that they have cut off."""
        text = f"{describe_workers(lost)} lost at round {round}; {len(remaining.workers)} of {self.schedule.n} go on"
        if len(remaining.parts) > 1:
            isolated = sorted({w for part in remaining.parts for w in part} - set(remaining.workers))
            text += f"; the graph fell into {len(remaining.parts)} parts, and {describe_workers(isolated, verb=True)} cut off"
        self.announce(text, lost)

    def report_return(self, workers: list[int], round: int) -> None:
        """Announce returns, and note that they have taken place."""
        kills = (kill for kill in self.faults.kills if kill.worker in workers)
        self.returned |= {kill for kill in kills if kill.back is not None and kill.back <= round}
        self.announce(f"{describe_workers(workers, verb=True)} back at round {round}", [])

    def announce(self, event: str, lost: list[int]) -> None:
        """Receives a sentence on each change of the members, with the workers whose loss it reports."""
        log.info("%s", event)
