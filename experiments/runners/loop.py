"""The training loop of every clock: advances a run, evaluates and saves it, until it is over or has diverged."""

import contextlib
import math
import time
from collections import deque
from collections.abc import Callable, Mapping
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any, Protocol

import torch
from torch import Tensor

import gossip
from experiments.data.progress import read_progress
from experiments.record import metrics, privacy
from experiments.record.divergence import Divergence
from experiments.runners import preemption
from experiments.runners.checkpointing import describe_run
from experiments.runners.evaluation import EvaluationPoint, evaluate_models
from experiments.runners.outcome import WorkerError
from experiments.runners.setup import Setup
from gossip import checkpoint
from gossip.membership.sigterm import SignalPoll
from gossip.simulation import spread_rows

CHECKPOINT = "checkpoint.pt"
TRIES = 3  # recoveries of the same workers without a completed exchange


class TrainingRun(Protocol):
    """What the loop needs of a run, under any clock."""

    net: Any  # its `mean` and `gather` reach all processes; None for a worker that has left the run
    setup: Setup

    @property
    def poll(self) -> SignalPoll:
        """For SIGTERM; `advance` stops at its next round, unless that has passed."""
        ...

    @property
    def round(self) -> float:
        """Rounds done, of n · local_steps gradients each."""
        ...

    @property
    def mean_steps(self) -> float:
        """Local steps, mean over workers."""
        ...

    @property
    def step_counts(self) -> list[int]:
        """Local steps of each worker."""
        ...

    @property
    def finished(self) -> bool:
        """Whether there is nothing left to do here."""
        ...

    @property
    def models(self) -> Tensor:
        """(m, d) the models here."""
        ...

    @property
    def losses(self) -> Tensor:
        """(m,) the last batches' losses."""
        ...

    @property
    def bits(self) -> Tensor:
        """(m,) bits that each worker here has sent."""
        ...

    @property
    def simulated(self) -> float | None:
        """Simulated seconds, if there is a cost."""
        ...

    @property
    def alive(self) -> tuple[int, ...]:
        """The numbers of the workers that are left."""
        ...

    def advance(self) -> bool:
        """Run until an evaluation or a checkpoint is due; returns whether it is an evaluation."""
        ...

    def collect_metrics(self) -> dict[str, float]:
        """Further metrics of this kind of run."""
        ...

    def capture_checkpoint(self) -> dict[str, Any]:
        """This process's part of a checkpoint."""
        ...

    def restore(self, table: dict[str, Any]) -> int:
        """Load a checkpoint; returns its round."""
        ...

    def disconnect(self) -> None:
        """Disconnect from the others after the last round."""
        ...


class TrainingLoop:
    """Trains a run to its end.

    Args:
        run: new or restored.
        config: resolved.
        emit: receives one row of metrics and axes per evaluation; called at rank 0 only.
        folder: for checkpoints.
        keep: True keeps the models of all evaluations, a number those of the last ones.
        seconds: wall time of the run so far.
        worked: its steps, `samples`, `epoch` and private `releases` so far, if it is resumed.
        recover: goes on after a worker was lost, for the given reason; None if the run needs all its workers.
    """

    def __init__(
        self,
        run: TrainingRun,
        config: Mapping[str, Any],
        emit: Callable[[dict[str, float]], None],
        *,
        folder: Path | None = None,
        keep: bool | int = False,
        seconds: float = 0.0,
        worked: Mapping[str, float] | None = None,
        recover: Callable[[str], None] | None = None,
    ) -> None:
        self.run, self.config, self.emit, self.folder, self.keep, self.seconds = (
            run,
            config,
            emit,
            folder,
            keep,
            seconds,
        )
        self.recover = recover
        self._recovered: list[tuple[float, tuple[int, ...]]] = []  # the round and the workers after each recovery
        # (n, d) at each evaluation; NaN for workers that are lost
        self.trajectory: deque[Tensor] = deque(maxlen=None if keep is True else int(keep))
        self._diverged = Divergence()
        if self._saves(True) and not run.poll.next:  # a worker that has returned has that of its donor
            run.poll.next = math.floor(run.round) + 1
        worked = dict(worked or {})
        # Private releases count from the start, unless the resumed run had other batches: then they are added to its count.
        self._released = 0.0
        self._since: list[int] | None = None
        released = worked.pop("releases", None)
        if released is not None and (released != self._releases() or config["resume_average"]):
            self._released, self._since = released, run.step_counts
        # what the resumed run has done more than its rounds say, as it had another batch, local_steps or n
        self._more = {key: value - self._work()[key] for key, value in worked.items()}
        # Earlier releases have saved fewer axes, and a worker that was restarted has read no checkpoint.
        if self._work().keys() - worked.keys() and (progress := read_progress(config, run.setup.task)):
            self._more = progress.surplus | self._more

    @torch.no_grad()
    def train(self, begun: bool = False) -> None:
        """Train until the run is over; `begun` skips the evaluation at its start."""
        run, lost = self.run, ""  # lost: the reason, after the loss of a worker
        todo: list[Callable[[], bool]] = [] if begun or run.net is None else [self.evaluate]
        while True:
            try:
                if lost and self.recover is not None:
                    self._timed(partial(self.recover, lost))
                    self._refuse_standstill(lost)
                    lost = ""
                    run.poll.next = (math.floor(run.round) + 1) * self._saves(True)
                    todo = [self.evaluate, *[self.save] * self._saves(run.finished)] if run.net is not None else []
                elif todo:
                    if not todo[0]():
                        checkpoint.wait()
                        return
                    todo.pop(0)
                elif run.finished:
                    checkpoint.wait()
                    run.disconnect()
                    return
                else:
                    todo = self._advance()
            except gossip.PeerError as error:
                if self.recover is None:
                    raise
                lost = str(error)  # not the error itself, whose frames would keep the connections open

    def _refuse_standstill(self, lost: str) -> None:
        """Raise if the last recoveries have lost no worker, and have gained only the rounds whose exchanges they dropped."""
        self._recovered.append((self.run.round, self.run.alive))
        last = self._recovered[-TRIES:]
        if len(last) == TRIES and all(b[0] - a[0] <= 1 and a[1] == b[1] for a, b in pairwise(last)):
            raise WorkerError(
                f"Round {self.run.round} has failed {TRIES} times, and no worker was lost. One needs longer than the others "
                f"wait. Raise launch.timeout. {lost}"
            )

    def _timed(self, act: Callable[[], Any]) -> Any:
        began = time.perf_counter()
        try:
            return act()
        finally:
            self.seconds += time.perf_counter() - began

    def _advance(self) -> list[Callable[[], bool]]:
        """Advance the run; returns what is due then."""
        before, every = self.run.round, self.config["checkpoint_every"]
        evaluates = self._timed(self.run.advance)
        if self.run.net is None:
            return []
        crossed = bool(every) and self.run.round // every > before // every
        if self._saves(not self.run.finished) and self._preempted():
            return [self.evaluate] * bool(evaluates) + [self.save, self._stop]
        return [self.evaluate] * bool(evaluates) + [self.save] * self._saves(self.run.finished or crossed)

    def _preempted(self) -> bool:
        """Whether any process has got SIGTERM, if it is time to ask."""
        run, round = self.run, math.floor(self.run.round)
        transport = None if run.net.placement.alone else run.net.transport
        if round < run.poll.next or not run.poll.count(transport, round, preemption.requested())[0]:
            return False
        preemption.extend_deadline(self.config["launch"].get("timeout", 300.0))
        return True

    def _stop(self) -> bool:
        checkpoint.wait()
        if not self.run.net.placement.alone:
            with contextlib.suppress(gossip.PeerError):  # the first to pass end at once
                self.run.net.transport.barrier("end on SIGTERM")
        raise preemption.Preempted

    def _saves(self, due: bool) -> bool:
        return due and bool(self.config["checkpoint_every"]) and self.folder is not None

    def evaluate(self) -> bool:
        """Emit a row of metrics; returns False if the run has diverged."""
        run, net = self.run, self.run.net
        now = EvaluationPoint(
            x=run.models,
            losses=run.losses,
            workers=run.alive,
            round=run.round,
            bits=float(net.gather(run.bits).double().mean()),
            seconds=self.seconds,
            simulated=run.simulated,
            worked=self._worked(),
            traffic=metrics.traffic(net),
            last=run.finished,
        )
        row, x = evaluate_models(self.config, run.setup, net, now)
        row |= run.collect_metrics()
        gathered = net.gather(x) if self.keep else None
        if net.placement.rank == 0:
            self.emit(row)
            if gathered is not None:
                self.trajectory.append(spread_rows(gathered, run.alive, self.config["n"]))
        return self._diverged(row) is None

    def _work(self) -> dict[str, float]:
        steps = self.run.mean_steps
        return {"steps": steps} | metrics.work(self.run.setup.task, steps, self.config["n"])

    def _worked(self) -> dict[str, float]:
        worked = {key: value + self._more.get(key, 0) for key, value in self._work().items()}
        return worked | ({"releases": self._releases()} if privacy.is_private(self.run.setup.algorithm) else {})

    def _releases(self) -> float:
        """The most noisy gradients that any example was part of."""
        return self._released + privacy.releases(self.run.setup.task, self.run.step_counts, self._since)

    def save(self) -> bool:
        """Write a checkpoint into the folder of rank 0."""
        run, background = self.run, self.config.get("checkpoint_background", False)
        transport = None if run.net.placement.alone else run.net.transport
        folder = (
            str(self.folder) if transport is None else transport.gather(str(self.folder), "save: name the folder")[0]
        )
        part = (
            run.capture_checkpoint()
            | describe_run(self.config, run.setup)
            | {"seconds": self.seconds, "worked": self._worked()}
        )
        sharded = background or self.config.get("checkpoint_sharded", False)
        checkpoint.save(Path(folder, CHECKPOINT), part, transport, keep=2, sharded=sharded, background=background)
        return True
