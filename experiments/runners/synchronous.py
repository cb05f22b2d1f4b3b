"""A run in synchronous rounds, with all workers or a block of them in this process."""

from collections.abc import Sequence
from functools import cached_property
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

import gossip
from experiments.record import metrics
from experiments.run_config import RunConfig
from experiments.runners.activity import with_all_workers_counted
from experiments.runners.checkpointing import gather_buffers, restore_buffers
from experiments.runners.setup import Setup, make_options
from experiments.runners.starts import make_initial_rows
from gossip import checkpoint
from gossip.checkpoint._mismatch import OptionMismatch
from gossip.checkpoint.rows import find_models_leaf
from gossip.clocks.idle import find_model_rows, refuse_empty_model
from gossip.membership.sigterm import SignalPoll
from gossip.run.final_average import AverageCost, price_final_average
from gossip.run.lockstep import LEFT_OUT, LockstepRun
from gossip.state.metrics import gather_metrics


class SynchronousRun(LockstepRun):
    """A `LockstepRun` that implements `TrainingRun`: it adds a fixed number of rounds, metrics, checkpoints and reports.

    Args:
        config: the resolved config.
        setup: the components built from the config.
        placement, transport: the local workers, and the connection to the other processes. None if all workers are local.

    Attributes:
        restored_schedule: the schedule on which the checkpoint passed to `restore` must have been saved.
    """

    def __init__(
        self,
        config: RunConfig,
        setup: Setup,
        placement: gossip.Placement | None = None,
        transport: gossip.Transport | None = None,
    ) -> None:
        self.config = config
        self.setup = setup
        self.restored_schedule = setup.schedule
        options = make_options(config, setup.attack, setup.faults, setup.cost)
        x = make_initial_rows(setup.task, config, self.list_local_workers(placement))
        algorithm = with_all_workers_counted(setup.algorithm) if config.get("count_idle") else setup.algorithm
        super().__init__(setup.task, algorithm, setup.lossless or setup.schedule, x, options, placement, transport)

    def list_local_workers(self, placement: gossip.Placement | None) -> Sequence[int]:
        """Return the ids of the workers that start in this process."""
        return range(self.setup.schedule.n) if placement is None else placement.rows.tolist()

    @property
    def finished(self) -> bool:
        """Whether all rounds are done."""
        return self.round >= self.config["rounds"]

    @cached_property
    def poll(self) -> SignalPoll:
        """The schedule of rounds at which the processes check for SIGTERM."""
        return SignalPoll()

    def price_final_average(self) -> AverageCost:
        """Return the cost of an all-reduce of the models."""
        return price_final_average(self, self.setup.task.initial())

    def advance(self) -> bool:
        """Train until an evaluation or a checkpoint is due. Return whether an evaluation is due."""
        evaluate_every = self.config["evaluate_every"]
        stops = [self.config["rounds"]]
        for period in (evaluate_every, self.config["checkpoint_every"]):
            if period:
                stops.append((self.round // period + 1) * period)
        if self.poll.next > self.round:
            stops.append(self.poll.next)
        self.advance_to(min(stops))
        return self.round % evaluate_every == 0 or self.finished

    def collect_metrics(self) -> dict[str, float]:
        """Return the algorithm's metrics, idle fractions if time is simulated, and the count of skipped non-finite models."""
        values = gather_metrics(self.algorithm, self.engine.state, self.net)
        if self.watch is not None:
            values |= metrics.summarize_idle_time(self.watch.timeline.idle, self.watch.timeline.seconds)
        if self.options.nonfinite == "skip":
            counts = torch.cat((self.net.gather(self.counts), self.retired))
            values["nonfinite/left_out"] = int(counts[:, LEFT_OUT].sum())
        return values

    def gather_participation(self) -> tuple[Tensor | None, Tensor | None]:
        """Gather the step counts of all workers, and return which local workers take part. Every process must call this.

        Returns:
            Two masks (m,): the workers that took the last step, and those in the averaged model. None means all workers.
        """
        stepped = self.stepped
        counted = find_model_rows(self.algorithm, self.engine.state)
        self.note_trainers()
        if self.activity is not None:
            self.activity.gather(self.net, self.workers)
            if stepped is None:  # at the start, and after a restart
                stepped = ~self.losses.isnan().cpu()
        if counted is not None:
            refuse_empty_model(self.algorithm, int(self.net.gather(counted).sum()))
        return stepped, counted

    @property
    def used_links(self) -> list[bool]:
        """Two flags: whether the algorithm has communicated over the graph, and whether over links that it chooses itself."""
        return [self.engine.used_graph, self.engine.used_own_links]

    @used_links.setter
    def used_links(self, used: list[bool]) -> None:
        self.engine.used_graph, self.engine.used_own_links = used

    def gather_checkpoint(self) -> dict[str, Any]:
        """Gather a copy of the complete checkpoint. Every process must call this."""
        return checkpoint.gather_table(self.capture_checkpoint(), self.net)

    def capture_checkpoint(self) -> dict[str, Any]:
        """Return this process's shard of the checkpoint. Every process must call this."""
        state_dict = checkpoint.capture_part(self.engine.state, self.net, self.round)
        state_dict["models"] = find_models_leaf(self.algorithm, self.engine.state)
        state_dict |= gather_buffers(self.buffers, self.net, self.workers)
        _, counted = self.gather_participation()
        if counted is not None:
            state_dict["model_weights"] = self.net.gather(counted).double().tolist()
        if self.buffers.trainers is not None:
            state_dict["trainers"] = sorted(self.buffers.trainers)
        if self.activity is not None:
            state_dict["steps_taken"] = self.activity.taken.tolist()
        if self.intervals is not None:
            state_dict["worker_steps"] = self.step_counts
        if self.watch is not None:
            state_dict["timeline"] = self.watch.timeline.state_dict()
        return state_dict

    def restore(self, state_dict: dict[str, Any]) -> int:
        """Load a checkpoint and return its round."""
        if "trace" in state_dict:
            clock = state_dict["trace"].get("clock", "asynchronous")
            raise OptionMismatch(
                f"The checkpoint in {self.config['resume']} was saved under the {clock} clock. It holds gradients in flight.",
                "Resume it with the same clock.",
            )
        round = checkpoint.restore(state_dict, self.engine.state, self.net)
        restore_buffers(self.buffers, state_dict, self.net.workers, self.workers, self.config["resume_average"])
        if "trainers" in state_dict and not self.config["resume_average"]:
            self.buffers.trainers = frozenset(state_dict["trainers"])
        self.used_links = state_dict.get("used_links", self.used_links)
        self.engine.steps = round * self.config["local_steps"]
        if self.activity is not None:
            self.activity.load(state_dict.get("steps_taken", self.step_counts))
        if self.watch is not None and "timeline" in state_dict:
            self.watch.timeline.load_state_dict(state_dict["timeline"])
        return round

    def disconnect(self) -> None:
        """Do nothing, because the launcher disconnects this process."""

    def write_reports(self, folder: Path | None) -> None:
        """On rank 0, write idle.csv (simulated idle times) and waits.csv (how long each process waited for each peer)."""
        writes = self.net.placement.rank == 0 and folder is not None
        if self.watch is not None and writes:
            Path(folder, "idle.csv").write_text(self.watch.timeline.report(), encoding="utf-8")
        if self.transport is not None:
            # Every process takes part in the gather, though only rank 0 writes.
            waits = enumerate(self.transport.gather(self.transport.waited_for))
            lines = [
                f"{rank},{peer},{seconds:.6g}" for rank, by_peer in waits for peer, seconds in sorted(by_peer.items())
            ]
            if writes:
                text = "\n".join(["process,for,seconds", *lines, ""])
                Path(folder, "waits.csv").write_text(text, encoding="utf-8")
