"""The training loop of every clock: advances a run, evaluates and saves it, until it is over or has diverged."""

import contextlib
import math
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from itertools import pairwise
from pathlib import Path
from typing import Any, Protocol, cast

import torch
from torch import Tensor

import gossip
from experiments.record import metrics, privacy
from experiments.record.divergence import Divergence
from experiments.run_config import RunConfig
from experiments.runners import preemption
from experiments.runners.activity import warn_of_missed_length
from experiments.runners.checkpointing import capture_average_buffers, describe_run
from experiments.runners.data_progress import read_progress
from experiments.runners.evaluation import EvaluationPoint, evaluate_models
from experiments.runners.outcome import WorkerError
from experiments.runners.setup import Setup
from gossip import checkpoint
from gossip.membership.sigterm import SignalPoll
from gossip.run.activity import Activity
from gossip.run.final_average import AverageCost
from gossip.simulation import spread_rows

CHECKPOINT = "checkpoint.pt"
MAX_STALLED_RECOVERIES = 3  # recoveries of the same workers without a completed exchange

Emit = Callable[[dict[str, Any]], None]  # adds an evaluation or an event to the record


class TrainingRun(Protocol):
    """What the loop needs of a run, under any clock."""

    net: Any  # its `mean` and `gather` reach all processes; None for a worker that has left the run
    setup: Setup

    @property
    def poll(self) -> SignalPoll:
        """Names the next round at which all processes check for SIGTERM. `advance` stops there, unless it has passed."""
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
        """Whether this process has nothing left to do."""
        ...

    @property
    def models(self) -> Tensor:
        """(m, d) the models of the m workers in this process."""
        ...

    @property
    def losses(self) -> Tensor:
        """(m,) the last batches' losses."""
        ...

    @property
    def bits(self) -> Tensor:
        """(m,) bits that each worker in this process has sent."""
        ...

    @property
    def simulated(self) -> float | None:
        """Simulated seconds, if there is a cost."""
        ...

    def price_final_average(self) -> AverageCost:
        """Return the cost of an all-reduce of the models."""
        ...

    @property
    def alive(self) -> tuple[int, ...]:
        """The ids of the workers that are left."""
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

    def restore(self, state_dict: dict[str, Any]) -> int:
        """Load a checkpoint; returns its round."""
        ...

    def disconnect(self) -> None:
        """Disconnect from the others after the last round."""
        ...


class RunWithIdleWorkers(Protocol):
    """What the loop asks of a run in rounds besides, whose algorithm may have idle workers."""

    activity: Activity | None

    def gather_participation(self) -> tuple[Tensor | None, Tensor | None]:
        """Bring `activity` up to date; returns `stepped` and `counted` of an `EvaluationPoint`. Every process must call it."""
        ...


class TrainingLoop:
    """Trains a run to its end. Every process runs one, and all take the same actions in the same order, as each is collective.

    Args:
        run: new or restored.
        config: resolved.
        emit: receives the metrics and axes of each evaluation; called at rank 0 only.
        folder: for checkpoints.
        keep: True keeps the models of all evaluations, a number those of the last ones.
        seconds: wall time of the run so far.
        resumed_work: the `steps`, `samples`, `epoch` and private `releases` in the checkpoint, if the run is resumed.
        recover: goes on after a worker was lost, for the given reason; None if the run needs all its workers.

    Attributes:
        trajectory: (n, d) the models at each evaluation that is kept; NaN for workers that are lost.
        model_workers: those whose rows made up the model at the last of these; None for all.
    """

    def __init__(
        self,
        run: TrainingRun,
        config: RunConfig,
        emit: Emit,
        *,
        folder: Path | None = None,
        keep: bool | int = False,
        seconds: float = 0.0,
        resumed_work: Mapping[str, float] | None = None,
        recover: Callable[[str], None] | None = None,
    ) -> None:
        self.run, self.config, self.emit = run, config, emit
        self.folder, self.keep, self.seconds, self.recover = folder, keep, seconds, recover
        self.trajectory: deque[Tensor] = deque(maxlen=None if keep is True else int(keep))
        self.model_workers: list[int] | None = None
        self._in_rounds = cast("RunWithIdleWorkers", run) if hasattr(run, "gather_participation") else None
        self._saves_checkpoints = bool(config["checkpoint_every"]) and folder is not None
        self._recoveries: list[tuple[float, tuple[int, ...]]] = []  # the round and the workers after each recovery
        self._find_divergence = Divergence()
        self._has_diverged = False
        self._evaluated_round: float | None = None
        if self._saves_checkpoints and not run.poll.next:  # a worker that has rejoined has copied its donor's
            run.poll.next = math.floor(run.round) + 1

        resumed_work = dict(resumed_work or {})
        # Private releases count from the start, unless the resumed run had other batches: then they are added to its count.
        self._former_releases = 0.0
        self._steps_at_resume: list[int] | None = None
        releases = resumed_work.pop("releases", None)
        if releases is not None and (releases != self._count_releases() or config["resume_average"]):
            self._former_releases, self._steps_at_resume = releases, run.step_counts
        # What the resumed run has done beyond what its rounds say, as it had another batch, local_steps or n.
        work = self._count_work_of_rounds()
        self._surplus_work = {key: value - work[key] for key, value in resumed_work.items()}
        # Earlier releases have saved fewer axes, and a worker that was restarted has read no checkpoint.
        if work.keys() - resumed_work.keys() and (progress := read_progress(config, run.setup.task)):
            self._surplus_work = progress.surplus | self._surplus_work

    @torch.no_grad()
    def train(self, skip_first_evaluation: bool = False) -> None:
        """Train until the run is finished or has diverged."""
        run = self.run
        # A peer can die during any action. The survivors may then be in different actions, so each drops those that were
        # due, and all take the same ones after the recovery.
        due: list[Callable[[], None]] = []
        if run.net is not None and not skip_first_evaluation:
            due = [self.evaluate]
        peer_failure = ""
        while True:
            try:
                if peer_failure:
                    due = self._recover_from(peer_failure)
                    peer_failure = ""
                elif due:
                    due.pop(0)()
                    if self._has_diverged:
                        checkpoint.wait()
                        return
                elif run.finished:
                    checkpoint.wait()
                    run.disconnect()
                    return
                else:
                    due = self._advance_run()
            except gossip.PeerError as error:
                if self.recover is None:
                    raise
                peer_failure = str(error)  # not the error itself, whose frames would keep the connections open

    def _advance_run(self) -> list[Callable[[], None]]:
        """Advance the run; returns the actions that are due then.

        An evaluation comes before a save, so that a checkpoint is never ahead of the record.
        """
        run, round_before = self.run, self.run.round
        with self._count_seconds():
            evaluation_is_due = run.advance()
        if run.net is None:
            return []
        due: list[Callable[[], None]] = [self.evaluate] if evaluation_is_due else []
        if not self._saves_checkpoints:
            return due
        if not run.finished and self._poll_for_sigterm():
            return [*due, self.save, self._stop_after_sigterm]
        every = self.config["checkpoint_every"]
        if run.finished or run.round // every > round_before // every:
            due.append(self.save)
        return due

    def _recover_from(self, peer_failure: str) -> list[Callable[[], None]]:
        """Regroup with the other survivors; returns the actions that are due then."""
        assert self.recover is not None
        run = self.run
        with self._count_seconds():
            self.recover(peer_failure)
        self._refuse_standstill(peer_failure)
        # A poll that the failure cut short may have left the processes with different rounds for the next one.
        run.poll.next = math.floor(run.round) + 1 if self._saves_checkpoints else 0
        if run.net is None:
            return []
        if self._saves_checkpoints and run.finished:
            return [self.evaluate, self.save]
        return [self.evaluate]

    def _refuse_standstill(self, peer_failure: str) -> None:
        """Raise if the last recoveries have lost no worker, and have gained only the rounds whose exchanges they dropped."""
        self._recoveries.append((self.run.round, self.run.alive))
        latest = self._recoveries[-MAX_STALLED_RECOVERIES:]
        stalled = all(
            next_round - round <= 1 and next_workers == workers
            for (round, workers), (next_round, next_workers) in pairwise(latest)
        )
        if len(latest) == MAX_STALLED_RECOVERIES and stalled:
            raise WorkerError(
                f"Round {self.run.round} has failed {MAX_STALLED_RECOVERIES} times, and no worker was lost. One needs longer "
                f"than the others wait. Raise launch.timeout. {peer_failure}"
            )

    @contextlib.contextmanager
    def _count_seconds(self) -> Iterator[None]:
        """Add the time inside to the seconds of training, which leave out evaluations and saves."""
        start = time.perf_counter()
        try:
            yield
        finally:
            self.seconds += time.perf_counter() - start

    @property
    def _transport(self) -> gossip.Transport | None:
        """The connection to the other processes; None if there are none."""
        net = self.run.net
        return None if net.placement.alone else net.transport

    def _poll_for_sigterm(self) -> bool:
        """Whether any process has got SIGTERM, if it is time to ask. All get the same answer, so they save the same round."""
        poll, round = self.run.poll, math.floor(self.run.round)
        if round < poll.next:
            return False
        (signalled_ranks,) = poll.count(self._transport, round, preemption.requested())
        if not signalled_ranks:
            return False
        preemption.extend_deadline(self.config["launch"].get("timeout", 300.0))
        return True

    def _stop_after_sigterm(self) -> None:
        # No process ends before all have written their part: a launcher may kill the rest as soon as one has ended.
        checkpoint.wait()
        if (transport := self._transport) is not None:
            with contextlib.suppress(gossip.PeerError):  # the first to pass end at once
                transport.barrier("end on SIGTERM")
        raise preemption.Preempted

    def evaluate(self) -> None:
        """Evaluate the models, emit the metrics, and note if the run has diverged. All processes come to the same verdict."""
        run, net = self.run, self.run.net
        stepped, counted = (None, None) if self._in_rounds is None else self._in_rounds.gather_participation()
        average_cost = None
        if self.config["final_average"] == "timed" and (run.finished or run.round == 0):
            average_cost = (
                run.price_final_average()
            )  # also at the start, so that a missing link is found before training
        point = EvaluationPoint(
            x=run.models,
            losses=run.losses,
            workers=run.alive,
            round=run.round,
            bits=float(net.gather(run.bits).double().mean()),
            seconds=self.seconds,
            simulated=run.simulated,
            work=self._count_work(),
            traffic=metrics.count_traffic(net),
            last=run.finished,
            stepped=stepped,
            counted=counted,
            average_cost=average_cost,
        )
        evaluation, models = evaluate_models(self.config, run.setup, net, point)
        evaluation |= run.collect_metrics()
        all_models = net.gather(models) if self.keep else None
        if self.keep and counted is not None:
            self.model_workers = torch.tensor(run.alive)[net.gather(counted)].tolist()
        if net.placement.rank == 0:
            self.emit(evaluation)
            if run.finished and stepped is not None:
                warn_of_missed_length(self.config, point.work)
            if all_models is not None:
                self.trajectory.append(spread_rows(all_models, run.alive, self.config["n"]))
        self._evaluated_round = run.round
        self._has_diverged = self._find_divergence(evaluation) is not None

    def save(self) -> None:
        """Write a checkpoint into the folder of rank 0."""
        transport, folder = self._transport, str(self.folder)
        if transport is not None:
            folder = transport.gather(folder, "save: name the folder")[0]
        state_dict = self.run.capture_checkpoint() | describe_run(self.config, self.run.setup)
        state_dict |= {"seconds": self.seconds, "worked": self._count_work()}
        if self._evaluated_round == self.run.round:
            state_dict |= capture_average_buffers(self.run.setup.task)
        background = self.config.get("checkpoint_background", False)
        sharded = background or self.config.get("checkpoint_sharded", False)
        checkpoint.save(Path(folder, CHECKPOINT), state_dict, transport, keep=2, sharded=sharded, background=background)

    def _count_work_of_rounds(self) -> dict[str, float]:
        """The steps, samples and epochs that the rounds so far come to with this config."""
        steps = taken = self.run.mean_steps
        if self._in_rounds is not None and self._in_rounds.activity is not None:
            taken = float(self._in_rounds.activity.taken.mean())
        return {"steps": steps} | metrics.count_work(self.run.setup.task, taken, self.config["n"])

    def _count_work(self) -> dict[str, float]:
        """The steps, samples, epochs and private releases since the very start, also of a resumed run."""
        work = {key: value + self._surplus_work.get(key, 0) for key, value in self._count_work_of_rounds().items()}
        if privacy.is_private(self.run.setup.algorithm):
            work["releases"] = self._count_releases()
        return work

    def _count_releases(self) -> float:
        """The most noisy gradients that any example was part of."""
        return self._former_releases + privacy.count_releases(
            self.run.setup.task, self.run.step_counts, self._steps_at_resume
        )
