"""A wrapped worker under the live clock: the training loop takes local steps while threads average with the neighbours."""

import logging
import math
import os
import time
from collections.abc import Callable
from typing import Any, TypeVar

import torch
from torch import Tensor

from gossip.algorithm import Algorithm, State
from gossip.clocks.finite import is_finite
from gossip.clocks.live.clock import Live
from gossip.membership.live import LiveMember, LiveWorker
from gossip.network.transports.transport import Transport
from gossip.state.buffers import reset_nonfinite_statistics
from gossip.state.metrics import average_metrics, has_state_metrics, read_metrics
from gossip.step_size.search import prepare
from gossip.wrapping.gradient import LoopGradient
from gossip.wrapping.manager import Manager, RunFacts, has_overflow
from gossip.wrapping.model_row import ModelRow
from gossip.wrapping.options import LiveKeywords
from gossip.wrapping.progress import LateSteps
from gossip.wrapping.writes import Write, apply_write
from graphs import Schedule, Topology, complete

log = logging.getLogger("gossip")
T = TypeVar("T")


class LiveManager(Manager):
    """Applies local steps to the row x of a `Live` clock.

    See `LiveOptimizer` for the arguments. `topology` has the edges of the schedule.

    The threads of the clock change x at any time, unless `live.hold()` stops them. So the model shows a snapshot z, which only
    the loop's thread touches.

    Attributes:
        live: the clock; an elastic run gets a new one when its members change.
        z: the snapshot (1, d).
        final_step: once any worker has taken `final_step` steps, no more gradients are applied.
        finished: whether `finish` has returned.
        followers: the number of schedulers that follow the run.
    """

    clock = "live"
    member: LiveMember | None  # pyrefly: ignore[bad-override]

    def __init__(
        self,
        row: ModelRow,
        algorithm: Algorithm,
        schedule: Schedule,
        topology: Topology,
        transport: Transport,
        options: LiveKeywords,
    ) -> None:
        super().__init__(row, transport, options["broadcast"])
        self.schedule = schedule
        self.local_steps = options["local_steps"]
        self.reweight = options["reweight"]
        self.final_step = math.inf
        self.finished = False
        self.followers = 0
        self._seed = options["seed"]
        self._interval = options["interval"] or 0.0
        self._last_exchange = time.perf_counter()
        self._repairs = 0  # the number of model repairs at the last reset of the buffers
        common = {
            "local_steps": options["local_steps"],
            "seed": options["seed"],
            "edges": topology.edge_index.tolist(),
            "nonfinite": options["nonfinite"],
            "integrity": options["integrity"],
        }
        self._agree_on_run(algorithm, common)
        algorithm = prepare(algorithm, schedule, row.layout.d, row.layout, named=row.named_layout)
        if self.is_elastic:  # The worker is alone until it has entered the run.
            topology = complete(1)
            rank = 0
            token = "alone"
        else:
            rank = transport.rank
            token = transport.gather(os.urandom(8).hex())[0]
        self.live = Live(
            algorithm,
            row.x,
            topology,
            rank,
            transport.store(f"live-{token}"),
            start=lambda net: row.init_state(algorithm, net),
            seed=options["seed"],
            timeout=transport.timeout,
            answers=False,
            common_start=options["broadcast"],
            nonfinite=options["nonfinite"],
            integrity=options["integrity"],
        )
        self._late_steps = LateSteps(self.live.step_counts)
        with self.live.hold() as x:
            self.z = x.clone()
        row.bind(self.z)
        row.weights.refresh()

    def become_member(self, worker: LiveWorker) -> None:
        """Take part in an elastic run, and wait until this worker is admitted."""
        self._enter_run(LiveMember(worker, self.live, self.schedule, self.transport))

    def replace_clock(self, live: Live) -> None:
        """Use the clock `live` for all further steps and exchanges."""
        self.live = live
        self._late_steps = LateSteps(live.step_counts)

    @property
    def steps(self) -> int:
        return int(self.live.step_counts[self.live.rank])

    @property
    def most_steps(self) -> int:
        """The number of local steps of the fastest worker, as far as this worker knows."""
        return int(self.live.step_counts.max())

    @property
    def leaves(self) -> dict[str, Tensor]:
        return self.live.saved_parts()[0]

    def describe_run(self) -> RunFacts:
        live = self.live
        return RunFacts(live.algorithm, live.state, self.schedule, self._seed, self.local_steps, live.meter)

    def step(self, closure: Callable[[], Any] | None, scale: Tensor | None, found_inf: Tensor | None) -> Any:
        if self.finished:
            raise RuntimeError(
                "step() was called after finish(), which has ended the exchanges of this live run. Further steps would stay "
                "local. Build a new optimizer over the parameters and wrap it."
            )
        evaluated = self._begin_step(closure)  # without the lock, so that neighbours get answers during the closure
        if self.member is not None:
            self.member.before_step()
        live = self.live  # only now, as the member may have replaced it
        with live.hold() as x:
            grad = LoopGradient(self.row.whole, live.algorithm, evaluated, scale, x)
            has_ended = self.most_steps >= self.final_step
            lr_factor = live.scale() if self.reweight else 1.0
            if has_overflow(found_inf) or has_ended:
                live.step(None, self.z, lr_factor)
            else:
                live.step(grad, self.z, lr_factor)
            if not has_ended:
                self._late_steps.record_step(live.step_counts)
        self.row.weights.refresh()
        self.row.weights.end_step()
        self._reset_nonfinite_buffers()
        now = time.perf_counter()
        is_due = self.steps % self.local_steps == 0 and now - self._last_exchange >= self._interval
        if is_due and live.exchange():
            self._last_exchange = now
        return None if evaluated is None else evaluated.loss

    def _reset_nonfinite_buffers(self) -> None:
        """Reset non-finite model buffers, once the snapshot holds a model that an exchange has repaired."""
        if self.row.model is None:
            return
        repairs = self.live.left_out
        if repairs > self._repairs and is_finite(self.z):
            self._repairs = repairs
            reset_nonfinite_statistics(self.row.model)

    def finish(self, rounds: int | None) -> dict[str, Any]:
        """End the run together with the other workers, and return the report. See `LiveOptimizer.finish`."""
        may_warn = not self.finished

        def average(x: Tensor) -> Tensor:
            nonlocal may_warn
            late = self.transport.gather(bool(self._describe_lateness()), "find the late workers")
            may_warn = not any(late[: self.transport.rank])  # Only the first late worker warns.
            return self.transport.sum_(x.clone(), "average").div_(self.transport.size)

        self.accept_writes()
        if self.member is not None:
            self.member.finish(average=rounds != 0 and not self.finished)
            report = self.report() | {"averaged": rounds != 0}
        else:
            try:
                report = self.live.finish(rounds, average)
            finally:
                self.transport.ends_with_barrier = self.live.all_finished
        self.refresh_model()
        self._reset_nonfinite_buffers()
        if may_warn and (warning := self._describe_lateness()):
            log.warning(warning)
        self.finished = True
        return report

    def _describe_lateness(self) -> str:
        """Return a warning if this worker kept stepping long after another had ended, or "". Call it when all have finished."""
        return self._late_steps.describe_lateness(self.worker, self.live.step_counts, self.live.progress.finished)

    def report(self) -> dict[str, Any]:
        """Return this worker's measurements. See `LiveOptimizer.report`."""
        report = dict(self.live.report())
        if has_state_metrics(self.live.algorithm):
            with self.live.hold():
                report |= average_metrics(read_metrics(self.live.algorithm, self.live.state))
        return report if self.member is None else report | self.member.report()

    def apply_write(self, state: State, write: Write) -> str:
        """Apply the loop's write to `state`, and keep what exchanges have added to x since the snapshot was taken.

        At the first write there is no copy of the snapshot yet, so the written columns simply overwrite x.
        """
        watcher = self.row.weights.watcher
        assert watcher is not None
        assert write.columns is not None
        with self.live.hold():
            x = self.live.algorithm.params(state)
            if write.before is None:
                weights = torch.where(write.columns, write.weights, x)
            else:
                exchanged = x - write.before
                weights = write.weights + exchanged
            if state is self.live.state and not self.finished:
                watcher.keep_copies()
            return apply_write(self.live.algorithm, state, write._replace(weights=weights))

    def call_on_row(self, method: Callable[..., T], *args: Any, **kwargs: Any) -> T:
        with self.live.hold(), torch.no_grad():
            return super().call_on_row(method, *args, **kwargs)

    def refresh_model(self) -> None:
        self.z.copy_(self.live.x)
        self.row.weights.refresh()
