"""Decides which workers count in a run's averaged model, and with what weight."""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property


@dataclass(frozen=True)
class Contributors:
    """The workers of an averaged model. Evaluations, `Result.model`, exports, `average_model` and a resume all ask this value.

    All fields go by worker id. A restriction that would leave no worker does not apply.

    Attributes:
        workers: the worker in each row of the models.
        selected: those that the algorithm chooses for its model.
        absent: those that have failed, but still have a row.
        trainers: those that trained the model last, if it was then handed on without its buffers.
        samples: the weight of each worker's data in the objective. None means equal weights.

    >>> walk = Contributors([0, 2, 3], selected=[0], attackers=[3], trainers=[2], samples=[5, 1, 2, 1])
    >>> walk.averaged, walk.buffer_weights, walk.data_weights
    ([0], {0: 0.0, 2: 2.0, 3: 0.0}, {0: 5.0, 2: 2.0, 3: 0.0})
    """

    workers: Sequence[int]
    selected: Collection[int] = ()
    absent: Collection[int] = ()
    attackers: Collection[int] = ()
    trainers: Collection[int] = ()
    samples: Sequence[float] | None = None

    @cached_property
    def evaluated(self) -> list[int]:
        """The present workers without the attackers, unless the model consists of attackers alone."""
        present = _restrict(self.workers, {*self.workers} - {*self.absent})
        honest = {*present} - {*self.attackers}
        return present if honest.isdisjoint(_restrict(present, self.selected)) else _restrict(present, honest)

    @cached_property
    def averaged(self) -> list[int]:
        """The workers whose parameters are averaged, with equal weights."""
        return _restrict(self.evaluated, self.selected)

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


def _restrict(workers: Sequence[int], allowed: Collection[int]) -> list[int]:
    allowed = set(allowed)
    return [worker for worker in workers if worker in allowed] or list(workers)
