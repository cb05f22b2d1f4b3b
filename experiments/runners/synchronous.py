"""A run in rounds, on the rows of all workers or on this process's share of them."""

import contextlib
import math
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

import gossip
from experiments.record import metrics
from experiments.runners.buffers import restore_buffers, saved_buffers
from gossip import checkpoint
from gossip.attacked import AttackedNetwork
from gossip.checkpoint.rows import models_leaf
from gossip.clocks.gradient import BatchGradient
from gossip.clocks.rounds import Rounds, checked_gradient
from gossip.network.skipping import SkippingNetwork, network
from gossip.network.verify import verify
from gossip.oracle.buffers import buffers_of
from graphs import Schedule


class SynchronousRun:
    """The rounds of a config, see `Run` in `experiments.runners.loop`.

    Args:
        config: resolved.
        setup: built from it.
        placement, transport: which rows are here, and the other processes; None if all rows are here.
    """

    def __init__(
        self,
        config: Mapping[str, Any],
        setup: Any,
        placement: gossip.Placement | None = None,
        transport: gossip.Transport | None = None,
    ) -> None:
        self.config, self.setup, self.transport = config, setup, transport
        self.task, self.algorithm = setup.task, setup.algorithm
        self.buffers = buffers_of(self.task)
        self.buffers.reset()
        self.timeline = None
        if setup.cost is not None:
            self.timeline = gossip.Timeline(setup.cost, config["n"], config["local_steps"], config["overlap"])
        self.watch: gossip.Watch | None = None
        self.start(placement, transport)

    def start(self, placement: gossip.Placement | None, transport: gossip.Transport | None) -> None:
        """Build the network and the state of all workers."""
        if placement is not None and transport is not None:
            verify(self.setup.schedule, placement.blocks, plans=64)
        self.connect(self.setup.schedule, placement, transport)
        x = self.task.initial().expand(len(self.net.workers), -1).clone()
        self.engine = self._engine(self.algorithm.init(x, self.net))

    def connect(
        self, schedule: Schedule, placement: gossip.Placement | None, transport: gossip.Transport | None
    ) -> None:
        """Build the network of the workers that are left."""
        network_class = network(self.config["nonfinite"], self.algorithm)
        self.net = network_class(schedule, placement, transport, self.config["seed"])
        if self.setup.attack is not None:
            self.net = AttackedNetwork(schedule, self.setup.attack, self.config["seed"])
        self.net.background = bool(self.config["overlap"])
        self.losses = torch.full((len(self.net.workers),), math.nan)
        if self.timeline is not None:
            self.watch = gossip.Watch(self.timeline, self.net, self.alive)

    def _engine(self, state: Any, round: int = 0) -> Rounds:
        steps, overlap, layout = self.config["local_steps"], self.config["overlap"], getattr(self.task, "layout", None)
        options = {} if layout is None else {"where": layout.not_finite}
        return Rounds(
            self.algorithm, self.net, state, local_steps=steps, overlap=overlap, steps=round * steps, **options
        )

    # -- the interface `Run` ---------------------------------------------------------------------------------------

    @property
    def round(self) -> int:
        """Rounds done."""
        return self.engine.rounds

    @property
    def steps(self) -> float:
        """Local steps of a worker."""
        return self.engine.steps

    @property
    def over(self) -> bool:
        """Whether all rounds are done."""
        return self.round >= self.config["rounds"]

    @property
    def models(self) -> Tensor:
        """(m, d) the models here."""
        return self.engine.models

    @property
    def bits(self) -> Tensor:
        """(m,) bits that each worker here has sent."""
        return self.net.meter.bits[self.net.workers]

    @property
    def simulated(self) -> float | None:
        """Simulated seconds; every process must ask in the same round."""
        return None if self.watch is None else self.watch.timeline.seconds

    @property
    def alive(self) -> tuple[int, ...]:
        """The workers, by their numbers in the config."""
        return tuple(range(self.config["n"]))

    def advance(self) -> bool:
        """Run rounds until an evaluation or a checkpoint is due; returns whether it is an evaluation."""
        every, saving, rounds = (self.config[key] for key in ("evaluate_every", "checkpoint_every", "rounds"))
        stops = [(self.round // step + 1) * step for step in (every, saving) if step]
        self.advance_to(min([rounds, *stops]))
        return self.round % every == 0 or self.over

    def advance_to(self, stop: int) -> None:
        """Run rounds until `stop` are done."""
        while self.round < stop:
            self.run_round()

    def run_round(self) -> None:
        """One round."""
        for _ in range(self.config["local_steps"]):
            self.compute()
        self.exchange()
        if self.watch is not None:
            self.watch.round(self.round - 1)

    def exchange(self) -> None:
        """The exchange of the models, and then of the buffers."""
        self.engine.exchange()
        if self.buffers:
            self.buffers.exchange(self.net, self.workers, self.config.get("buffers") == "mix")

    def compute(self) -> None:
        """One local step."""
        t = self.engine.steps
        self.engine.compute(BatchGradient(lambda x: checked_gradient(self._gradient, x, t), self._aside))

    def _gradient(self, x: Tensor, step: int) -> tuple[Tensor, Tensor]:
        g, self.losses = self.task.gradient(x, self.workers, step)
        return g, self.losses

    @contextlib.contextmanager
    def _aside(self) -> Iterator[None]:
        """Evaluations inside change neither the buffers nor the recorded loss."""
        losses = torch.as_tensor(self.losses).clone()
        with self.buffers.unchanged():
            yield
        self.losses = losses

    @property
    def workers(self) -> Tensor:
        """(m,) the workers whose rows are here."""
        return self.net.workers

    def metrics(self) -> dict[str, float]:
        """Idle shares if seconds are simulated, and how often workers were left out because their rows were not finite."""
        row: dict[str, float] = (
            {} if self.watch is None else metrics.idleness(self.watch.timeline.idle, self.watch.timeline.seconds)
        )
        if isinstance(self.net, SkippingNetwork):
            row["nonfinite/left_out"] = int(self.net.gather(self.net.left_out).sum())
        return row

    def table(self) -> dict[str, Any]:
        """A copy of the whole checkpoint; every process must call it."""
        return checkpoint.gathered(self.part(), self.net)

    def part(self) -> dict[str, Any]:
        """This process's part of a checkpoint; every process must call it."""
        table = checkpoint.part(self.engine.state, self.net, self.round)
        table["models"] = models_leaf(self.algorithm, self.engine.state)
        table |= saved_buffers(self.buffers, self.net, self.workers)
        return table if self.watch is None else table | {"timeline": self.watch.timeline.state_dict()}

    def restore(self, table: dict[str, Any]) -> int:
        """Go on from a checkpoint; returns its round."""
        if "trace" in table:
            raise ValueError(
                f"The checkpoint in {self.config['resume']} was saved under the asynchronous clock. It holds gradients in "
                "flight. Resume it with the same clock."
            )
        round = checkpoint.restore(table, self.engine.state, self.net)
        restore_buffers(self.buffers, table, self.net.workers, self.workers, self.config["resume_average"])
        self.engine.steps = round * self.config["local_steps"]
        if self.watch is not None and "timeline" in table:
            self.watch.timeline.load_state_dict(table["timeline"])
        return round

    def end(self) -> None:
        """Nothing to do: the launcher disconnects this process."""

    def report(self, folder: Path | None) -> None:
        """Write files on idle times and on who waited for whom, at rank 0."""
        writes = self.net.placement.rank == 0 and folder is not None
        if self.watch is not None and writes:
            Path(folder, "idle.csv").write_text(self.watch.timeline.report(), encoding="utf-8")
        if self.transport is not None:
            waits = enumerate(self.transport.gather(self.transport.waited_for))
            lines = [f"{i},{j},{waited:.6g}" for i, each in waits for j, waited in sorted(each.items())]
            if writes:
                text = "\n".join(["process,for,seconds", *lines, ""])
                Path(folder, "waits.csv").write_text(text, encoding="utf-8")
