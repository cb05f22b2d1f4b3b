"""Decides which workers count in an evaluation or an averaged model, and with what weight."""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any


@dataclass(frozen=True)
class Contributors:
    """Who takes part in a run at one moment. The models, data and costs of an evaluation all ask this value.

    So do `Result.model`, exports, `average_model` and a resume. All fields go by worker id. A restriction that would leave no
    worker does not apply.

    Attributes:
        workers: the worker in each row of the models.
        selected: those that the algorithm chooses for its model. Empty if it makes no choice.
        absent: those that have failed, but still have a row.
        trainers: those that trained the model last, if it was then handed on without its buffers.
        samples: the weight of each worker's data in the objective. None means equal weights.
        stepped: those that took the last local step. None if the algorithm has no idle workers.
        n: the number of workers that the run was planned for. None means that each has a row.
        excused: those that a planned fault keeps away.

    >>> walk = Contributors([0, 2, 3], selected=[0], attackers=[3], trainers=[2], samples=[5, 1, 2, 1])
    >>> walk.averaged, walk.buffer_weights, walk.data_weights
    ([0], {0: 0.0, 2: 2.0, 3: 0.0}, {0: 5.0, 2: 2.0, 3: 0.0})
    >>> after_losses = Contributors([0, 2], n=4, excused=[1])
    >>> after_losses.missing, after_losses.present_fraction
    (1, 0.5)
    """

    workers: Sequence[int]
    selected: Collection[int] = ()
    absent: Collection[int] = ()
    attackers: Collection[int] = ()
    trainers: Collection[int] = ()
    samples: Sequence[float] | None = None
    stepped: Collection[int] | None = None
    n: int | None = None
    excused: Collection[int] = ()

    @cached_property
    def present(self) -> list[int]:
        """The workers that train and send now, with the attackers."""
        return _restrict(self.workers, {*self.workers} - {*self.absent}) if self.absent else list(self.workers)

    @property
    def present_fraction(self) -> float:
        """The factor that turns a mean cost of the present workers into their total divided by n."""
        return len(self.present) / (self.n or len(self.workers))

    @property
    def missing(self) -> int:
        """How many workers are absent although no planned fault keeps them away."""
        return (self.n or len(self.workers)) - len({*self.present, *self.excused})

    @cached_property
    def evaluated(self) -> list[int]:
        """The present workers without the attackers, unless the model consists of attackers alone."""
        present = self.present
        if not self.attackers:
            return present
        honest = {*present} - {*self.attackers}
        return present if honest.isdisjoint(_restrict(present, self.selected)) else _restrict(present, honest)

    @property
    def active(self) -> list[int]:
        """The honest workers that took the last local step, of which there may be none."""
        stepped = {*(self.present if self.stepped is None else self.stepped)} - {*self.attackers}
        return [worker for worker in self.present if worker in stepped]

    @cached_property
    def averaged(self) -> list[int]:
        """The workers whose parameters are averaged, with equal weights."""
        return _restrict(self.evaluated, self.selected) if self.selected else self.evaluated

    @property
    def buffer_weights(self) -> dict[int, float]:
        """The weight of each worker's buffers, such as running statistics, in the order of the rows."""
        counted = {*self.evaluated} & {*self.trainers} or {*self.averaged}
        weights = self._weigh(counted)
        return weights if any(weights.values()) else {w: float(w in counted) for w in self.workers}

    @property
    def data_weights(self) -> dict[int, float]:
        """The weight of the statistics that each worker estimates for the model. Idle workers have data, too."""
        return self._weigh({*self.evaluated})

    def find_rows(self, workers: Iterable[int]) -> list[int]:
        """Return the rows of these workers."""
        row_of = {worker: row for row, worker in enumerate(self.workers)}
        return [row_of[worker] for worker in workers]

    def _weigh(self, counted: set[int]) -> dict[int, float]:
        return {w: float(w in counted) * (1 if self.samples is None else self.samples[w]) for w in self.workers}


def find_attackers(net: Any) -> frozenset[int]:
    """Return the workers that attack on a network. If there are any, all workers are present and in this process."""
    honest = getattr(net, "honest", None)
    return frozenset() if honest is None else frozenset(range(net.n)) - {*honest.tolist()}


def _restrict(workers: Sequence[int], allowed: Collection[int]) -> list[int]:
    allowed = set(allowed)
    return [worker for worker in workers if worker in allowed] or list(workers)
