"""A run under the asynchronous clock: the same metrics as in lockstep, after so many rounds or virtual seconds.

A round is as much work as in lockstep: n · local_steps gradients, of any workers.
"""

import logging
import math
from functools import cached_property
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

import gossip
from experiments.record import metrics
from experiments.run_config import RunConfig
from experiments.runners.checkpointing import gather_buffers, restore_buffers
from experiments.runners.setup import Setup
from experiments.runners.starts import make_initial_rows
from gossip import checkpoint
from gossip.membership.sigterm import SignalPoll
from gossip.oracle.buffers import buffers_of
from gossip.run.final_average import AverageCost, price_final_average

log = logging.getLogger(__name__)


class EventRun:
    """An asynchronous run, see `TrainingRun` in `experiments.runners.loop`."""

    def __init__(
        self,
        config: RunConfig,
        setup: Setup,
        placement: gossip.Placement | None = None,
        transport: gossip.Transport | None = None,
    ) -> None:
        clock: Any = setup.clock
        local_workers = range(config["n"]) if placement is None else placement.rows.tolist()
        self.config, self.setup, self.every_seconds = config, setup, getattr(clock, "every_seconds", None)
        self.buffers = buffers_of(setup.task)
        self.buffers.reset()
        self.events = clock.start(
            setup.algorithm,
            setup.task.gradient,
            setup.schedule,
            make_initial_rows(setup.task, config, local_workers),
            cost=setup.cost,
            seed=config["seed"],
            local_steps=config["local_steps"],
            placement=placement,
            transport=transport,
        )
        self.net, self.queue = self.events.net, self.events.queue
        self.updates_per_round = self.net.n * config["local_steps"]

    @property
    def round(self) -> float:
        """Rounds done; a fraction if evaluations are at virtual seconds, as a record has one evaluation per round."""
        updates = self.queue.updates
        return updates // self.updates_per_round if self.every_seconds is None else updates / self.updates_per_round

    @property
    def mean_steps(self) -> float:
        """Local steps, mean over workers."""
        return self.queue.updates / self.net.n

    @property
    def step_counts(self) -> list[int]:
        """Local steps of each worker."""
        return list(self.queue.steps)

    @property
    def finished(self) -> bool:
        """Whether all gradients are applied."""
        return self.queue.updates >= self.config["rounds"] * self.updates_per_round

    @property
    def models(self) -> Tensor:
        """(m, d) the models here."""
        return self.events.models

    @property
    def losses(self) -> Tensor:
        """(m,) the losses of the gradients applied last."""
        return self.events.progress.losses

    @property
    def bits(self) -> Tensor:
        """(m,) bits that each worker here has sent."""
        return self.net.meter.bits[self.net.workers]

    @property
    def simulated(self) -> float:
        """Virtual seconds."""
        return self.queue.time

    @property
    def alive(self) -> tuple[int, ...]:
        """All workers."""
        return tuple(range(self.net.n))

    @cached_property
    def poll(self) -> SignalPoll:
        """Says at which round the processes look for SIGTERM."""
        return SignalPoll()

    def price_final_average(self) -> AverageCost:
        """Return the cost of an all-reduce of the models."""
        return price_final_average(self.events, self.setup.task.initial())

    def advance(self) -> bool:
        """Run until an evaluation or a checkpoint is due; returns whether it is an evaluation."""
        queue, evaluate_every = self.queue, self.config["evaluate_every"]
        round_before = queue.updates // self.updates_per_round
        last_update = self._find_next_stop(round_before) * self.updates_per_round
        evaluation_time = self._find_next_evaluation_time()
        self.events.advance(updates=last_update, seconds=evaluation_time)
        if self.buffers:
            self.events.evaluate_begun()
        stopped_by_time = queue.updates < last_update
        if stopped_by_time:
            queue.time = evaluation_time  # nothing else happens before
        if self.finished:
            return True
        if self.every_seconds is not None:
            return stopped_by_time
        round_after = queue.updates // self.updates_per_round
        return round_after // evaluate_every > round_before // evaluate_every

    def _find_next_stop(self, round: int) -> int:
        """The first later round at which the run ends, evaluates, saves, or polls for SIGTERM."""
        periods = [self.config["checkpoint_every"]]
        if self.every_seconds is None:
            periods.append(self.config["evaluate_every"])
        stops = [self.config["rounds"], *((round // period + 1) * period for period in periods if period)]
        if self.poll.next > round:
            stops.append(self.poll.next)
        return min(stops)

    def _find_next_evaluation_time(self) -> float:
        """The next multiple of `every_seconds` before which something happens; infinity if evaluations go by rounds."""
        period = self.every_seconds
        if period is None:
            return math.inf
        after_now = math.floor(self.queue.time / period + 1e-9) + 1
        after_next_event = math.ceil(self.queue.next_time / period - 1e-9)
        return max(after_now, after_next_event) * period

    def collect_metrics(self) -> dict[str, float]:
        """The loss, over the workers that have done a step, idle shares, staleness and the algorithm's own."""
        values = {"train/loss": float(self.net.gather(self.losses).nanmean())}
        values |= metrics.summarize_idle_time(torch.tensor(self.queue.idle, dtype=torch.float64), self.queue.time)
        return values | metrics.summarize_staleness(self.queue.staleness) | self.events.gather_metrics()

    def gather_checkpoint(self) -> dict[str, Any]:
        """A copy of the whole checkpoint; every process must call it."""
        return checkpoint.gather_table(self.capture_checkpoint(), self.net)

    def capture_checkpoint(self) -> dict[str, Any]:
        """This process's part of a checkpoint; every process must call it."""
        state_dict = self.events.part(self.queue.updates // self.updates_per_round)
        return state_dict | gather_buffers(self.buffers, self.net, self.events.workers)

    def restore(self, state_dict: dict[str, Any]) -> int:
        """Go on from a checkpoint; returns its round."""
        round = self.events.restore(state_dict)
        restore_buffers(self.buffers, state_dict, self.events.workers, self.events.workers)
        return round

    def disconnect(self) -> None:
        """Nothing to do: the launcher disconnects this process."""

    def write_reports(self, folder: Path | None) -> None:
        """Log the staleness and the steps of each worker."""
        staleness = dict(sorted(self.queue.staleness.items()))
        log.info("staleness (gradients applied by others meanwhile: how often): %s", staleness)
        log.info("steps by worker: %s", self.queue.steps)
