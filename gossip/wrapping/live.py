"""The result of `wrap(…, clock="live")`: a torch optimizer whose model neighbours average with theirs at any time."""

import contextlib
import logging
import math
import os
import time
from collections.abc import Callable, Iterable, Iterator
from typing import Any, overload

import torch
from torch import Tensor, nn
from torch.optim.lr_scheduler import LRScheduler

from gossip.algorithm import Algorithm
from gossip.checkpoint.lazy import mapped
from gossip.checkpoint.state import WorkerState
from gossip.clocks.finite import finite
from gossip.clocks.live.checks import edges_of
from gossip.clocks.live.clock import Live
from gossip.clocks.live.pair import refuse_unless_pairwise
from gossip.devices import host_as_default
from gossip.membership.live import LiveMember
from gossip.network.transports.connecting import BEFORE_DISCONNECT
from gossip.network.transports.transport import Transport
from gossip.state.buffers import renew
from gossip.step_size.search import prepare
from gossip.wrapping.base import RunFacts, WrappedOptimizer
from gossip.wrapping.following import follow
from gossip.wrapping.gradient import LoopGradient
from gossip.wrapping.progress import Batch, FollowingScheduler, LateSteps, repeat_batches
from gossip.wrapping.worker import WrappedWorker
from gossip.wrapping.writes import Write
from graphs import Schedule, complete
from graphs.numbers import whole

log = logging.getLogger("gossip")


class LiveOptimizer(WrappedOptimizer):
    """A torch optimizer whose `step` never waits for other workers.

    The model shows the snapshot z, at which the gradient is taken. The step is applied to the row x, which may have been averaged
    with others since (that is AD-PSGD). Then z becomes x:

    .. math:: x_i ← x_i − η g_i(z_i), \\quad z_i ← x_i

    Workers take different numbers of steps, so the run's progress is their mean, `mean_steps`. Loop over `until`, and pass a
    scheduler through `follow`. With a fixed number of steps each, the slowest worker would train on alone and decide the model.

    Call `finish` on every rank at the end: it answers the others until all have finished, and then all have the same model.
    Otherwise `gossip.disconnect` calls it. If a process ends before that, for example by an exception, its neighbours continue
    without it.

    Args:
        optimizer: the user's; its learning rates can still be changed.
        algorithm: one with an overlapped form for symmetric W, such as DPSGD, or Choco for compressed exchanges. With
            `gamma="auto"`, γ is found for lockstep rounds by the schedule.
        schedule: a fixed symmetric W, of which only the edges are used.
        local_steps: try to begin an exchange after every so many steps.
        model: the module of these parameters. Its buffers start as those of rank 0 (with `broadcast`) and are local then;
            `average_model` can estimate them again.
        transport: the processes.
        seed: for the choice of neighbours and for compressors.
        broadcast: start every worker from rank 0's model: all parameters, also frozen ones, and the buffers of `model`.
        reweight: multiply the learning rate by `Live.scale`, mean steps / own steps within [1/8, 8], so that the data of
            workers that step often do not count more.
        interval: try to begin an exchange after the first step that ends so many seconds after the last one began.
        nonfinite, integrity: see `Live`.

    Attributes:
        live: the row's exchanges; `live.report()` has their measurements.

    >>> import gossip, graphs, tempfile                 # a single worker; under torchrun `connect()` needs no arguments
    >>> transport = gossip.connect(0, 1, f"file://{tempfile.mkdtemp()}/store")
    >>> model = nn.Linear(2, 1)
    >>> optimizer, mixing = torch.optim.SGD(model.parameters(), lr=0.1), graphs.complete(1)
    >>> optimizer = gossip.wrap(optimizer, gossip.DPSGD(), mixing, clock="live", transport=transport)
    >>> scheduler = optimizer.follow(torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 50))
    >>> for _ in optimizer.until(50):                   # the mean of all workers' steps
    ...     optimizer.zero_grad()
    ...     loss = nn.functional.mse_loss(model(torch.ones(4, 2)), torch.zeros(4, 1))
    ...     loss.backward()
    ...     optimizer.step()
    ...     scheduler.step()
    >>> optimizer.finish()["steps"], bool(loss < 1e-6)
    (50, True)
    >>> gossip.disconnect()
    """

    clock = "live"

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        algorithm: Algorithm,
        schedule: Schedule,
        *,
        transport: Transport,
        local_steps: int = 1,
        model: nn.Module | None = None,
        seed: int = 0,
        broadcast: bool = True,
        reweight: bool = False,
        interval: float = 0.0,
        nonfinite: str = "stop",
        integrity: bool = False,
    ) -> None:
        refuse_unless_pairwise(algorithm)
        topology = edges_of(schedule)
        super().__init__(optimizer, model, transport)
        self._schedule, self._seed = schedule, seed
        self.local_steps, self.reweight, self._finished = local_steps, reweight, False
        facts = {"local_steps": local_steps, "seed": seed, "edges": topology.edge_index.tolist()}
        self._interval, self._last_exchange, self._repairs = interval, time.perf_counter(), 0
        facts = self._agree(algorithm, facts | {"nonfinite": nonfinite, "integrity": integrity}, broadcast)
        row = self.row
        algorithm = prepare(algorithm, schedule, row.layout.d, row.layout, named=row.named_layout)
        if self._elastic:  # alone, until it has entered the run
            topology, rank, token = complete(1), 0, "alone"
        else:
            rank, token = transport.rank, transport.gather(os.urandom(8).hex())[0]
        self.live = Live(
            algorithm,
            row.x,
            topology,
            rank,
            transport.store(f"live-{token}"),
            start=lambda net: row.state_of(algorithm, net),
            seed=seed,
            timeout=transport.timeout,
            answers=False,
            common_start=broadcast,
            nonfinite=nonfinite,
            integrity=integrity,
        )
        self._late = LateSteps(self.live.step_counts)
        self._last_step = math.inf  # see end_with_fastest
        with self.live.hold() as x:
            self.z = x.clone()
        row.show(self.z)
        row.refresh()
        BEFORE_DISCONNECT[id(self)] = self.finish
        worker = _LiveWorker(self)
        self._member = LiveMember(worker, self.live, schedule, transport) if self._elastic else None
        if self._member is not None:
            worker.join(self._member, facts, broadcast)

    @property
    def total(self) -> int:
        """The number of local steps of all workers, as far as this one knows."""
        return self.live.total if self._member is None else self._member.total

    @property
    def steps(self) -> int:
        """Local steps of this worker."""
        return int(self.live.step_counts[self.live.rank])

    @property
    def mean_steps(self) -> int:
        """The run's progress, `total` // n. If workers are absent, the others make up for them."""
        return self.total // self._schedule.n

    @property
    def most_steps(self) -> int:
        """Local steps of the fastest worker, as far as this one knows."""
        return int(self.live.step_counts.max())

    @overload
    def until(self, steps: int) -> Iterator[int]: ...
    @overload
    def until(self, steps: int, batches: Iterable[Batch]) -> Iterator[Batch]: ...
    def until(self, steps: int, batches: Iterable[Any] | None = None) -> Iterator[Any]:
        """Iterate until `mean_steps` reaches `steps`, so that the loops of all workers end together.

        Args:
            steps: the length of the run, which counts from its start, also after a resume.
            batches: a loader, whose batches are yielded epoch after epoch. Without it, `mean_steps` is yielded.
        """
        steps = whole("steps", steps, 0)
        stream = None if batches is None else repeat_batches(batches)
        while (done := self.mean_steps) < steps:
            yield done if stream is None else next(stream)

    def follow(self, scheduler: LRScheduler, every: int = 1) -> LRScheduler:
        """A scheduler to use in place of this one. Its `step` sets the rate that the schedule has at `mean_steps`.

        Args:
            scheduler: one of `torch.optim.lr_scheduler` that begins with the run.
            every: local steps in one step of the scheduler; `len(loader)` for one that counts epochs.
        """
        return FollowingScheduler(scheduler, lambda: self.mean_steps, every)

    def end_with_fastest(self, steps: float) -> None:
        """For a framework whose loop cannot use `until`: once any worker has so many steps, `step` applies no more gradients."""
        self._last_step = steps

    @host_as_default()
    @torch.no_grad()
    def step(self, closure: Callable[[], Any] | None = None) -> Any:  # type: ignore[override]
        """Step the row along the snapshot's gradient. Then begin an exchange, if one is due and a neighbour is free."""
        if self._finished:
            raise RuntimeError(
                "step() was called after finish(), which has ended the exchanges of this live run. Further steps would stay "
                "local. Build a new optimizer over the parameters and wrap it."
            )
        evaluated = self._begin_step(closure)
        if self._member is not None:
            self._member.before_step()
        with self.live.hold() as x:
            grad = LoopGradient(self.row.whole, self.live.algorithm, evaluated, getattr(self, "grad_scale", None), x)
            ended = self.most_steps >= self._last_step
            scale = self.live.scale() if self.reweight else 1.0
            self.live.step(None if self._overflow or ended else grad, self.z, scale)
            if not ended:
                self._late.note_step(self.live.step_counts)
        self.row.refresh()
        self.row.end_step()
        self._renew_buffers()
        now = time.perf_counter()
        if self.steps % self.local_steps == 0 and now - self._last_exchange >= self._interval and self.live.exchange():
            self._last_exchange = now
        return None if evaluated is None else evaluated.loss

    def _renew_buffers(self) -> None:
        """Let buffers that are not finite begin again, once the loop sees a model that an exchange has repaired."""
        if self._model is not None and (repairs := self.live.left_out) > self._repairs and finite(self.z):
            self._repairs = repairs
            renew(self._model)

    @host_as_default()
    def consensus_distance(self) -> float:
        """(1/n) Σ_i ‖x_i − x̄‖² over all workers, now; every rank must call it."""
        with self.live.hold() as x:
            now = x.clone()
        return self._distance(now)

    @host_as_default()
    @torch.no_grad()
    def finish(self, rounds: int | None = None) -> dict[str, Any]:
        """End together (see `Live.finish`): every model becomes the exact average of all. If a worker was lost, the others
        approach their average by some rounds of gossip; in an elastic run, they average exactly."""
        may_warn = not self._finished

        def average(x: Tensor) -> Tensor:
            nonlocal may_warn
            late = self.transport.gather(bool(self._lateness()), "find the late workers")
            may_warn = not any(late[: self.transport.rank])  # one warning for the run, where all workers meet anyway
            return self.transport.sum_(x.clone(), "average").div_(self.transport.size)

        BEFORE_DISCONNECT.pop(id(self), None)
        self._accept_writes()
        if self._member is not None:
            self._member.finish(average=rounds != 0 and not self._finished)
            report = self.report() | {"averaged": rounds != 0}
        else:
            try:
                report = self.live.finish(rounds, average)
            finally:
                self.transport.ends_with_barrier = self.live.all_finished
        self.z.copy_(self.live.x)
        self.row.refresh()
        self._renew_buffers()
        if may_warn and (warning := self._lateness()):
            log.warning(warning)
        self._finished = True
        return report

    def _lateness(self) -> str:
        """The warning for this worker if it went on long after another had ended; valid once all have finished."""
        return self._late.warning(self.worker, self.live.step_counts, self.live.progress.finished)

    @contextlib.contextmanager
    def average_model(self, batches: Iterable[Any] | None = None) -> Iterator[None]:
        """For use after `finish`, when the model is the average already: inside, only the BatchNorm statistics change.

        Before `finish` there is no common average, as no worker waits for the others.

        Args:
            batches: a loader from which the BatchNorm statistics of `model` are estimated again, inside only.
        """
        if not self._finished:
            raise RuntimeError(
                "A live optimizer has no average_model before its finish(). Its workers do not wait for each other. "
                "Evaluate the model as it is, or call finish() on every rank first."
            )
        with self._estimated(batches):
            yield

    def report(self) -> dict[str, Any]:
        """Steps, exchanges, staleness, seconds waited, and each worker's share of all steps."""
        return self.live.report() | ({} if self._member is None else self._member.report())

    def _run_facts(self) -> RunFacts:
        live = self.live
        return RunFacts(live.algorithm, live.state, self._schedule, self._seed, self.local_steps, live.meter)

    @property
    def _leaves(self) -> dict[str, Tensor]:
        return self.live.saved_parts()[0]

    def _capture(self) -> dict[str, Any]:
        """Copies, as the threads keep averaging; see `Live.state_dict`."""
        with self.live.hold():
            saved = self.live.state_dict()
            for name, leaf in self._written_leaves().items():
                saved["leaves"][name].copy_(leaf)
            return saved | {"meter": self.live.meter.state_dict()}

    def _restore(self, state: WorkerState, restart: bool) -> None:
        """There is nothing to restart: the memory of the edges is not saved."""
        with self.live.hold():
            self._load_tensors(state)
            self.live.step_counts[self.live.rank] = state.steps
            if state.meter is not None:
                self.live.meter.load_state_dict(mapped(Tensor.cpu, state.meter), torch.tensor([self.live.rank]))
            self._show()

    def _resume_counts(self, steps: list[int], wire_bytes: int) -> None:
        with self.live.hold():
            super()._resume_counts(steps, wire_bytes)
            self.live.step_counts.copy_(torch.tensor(steps))

    def _follow(self, state: Any, write: Write) -> str:
        """Exchanges may have moved x since the snapshot was taken. They are kept, except where the very first write is."""
        assert self.row.writes is not None
        assert write.columns is not None
        with self.live.hold():
            x = self.live.algorithm.params(state)
            written, before = write.weights, write.before
            weights = torch.where(write.columns, written, x) if before is None else written + (x - before)
            if state is self.live.state and not self._finished:
                self.row.writes.keep_copies()
            return follow(self.live.algorithm, state, write._replace(weights=weights))

    def _on_row(self, method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        with self.live.hold(), torch.no_grad():
            return super()._on_row(method, *args, **kwargs)

    def _show(self) -> None:
        self.z.copy_(self.live.x)
        self.row.refresh()


class _LiveWorker(WrappedWorker[LiveOptimizer]):
    """See `gossip.membership.live.LiveWorker`."""

    def use_clock(self, live: Live) -> None:
        self.optimizer.live = live
        self.optimizer._late = LateSteps(live.step_counts)

    def abandon(self) -> None:
        BEFORE_DISCONNECT.pop(id(self.optimizer), None)
