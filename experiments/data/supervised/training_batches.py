"""Reads the workers' training batches, from memory, a Dataset or a stream."""

import itertools
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor

from experiments.data.sampling.batches import BLANK, Batches
from experiments.data.sampling.sources import Loaded, Source, Stream, Tensors
from experiments.data.supervised.feeding import Preparation
from gossip import devices
from gossip.oracle.accumulation.parts import slices
from gossip.oracle.calls import Batch, mapped, tensors


@dataclass(slots=True)
class TrainingBatches:
    """The batches of n workers. It keeps no state, so a task makes one from its present settings whenever it needs one."""

    samples: Source
    draw: Batches | None  # None for a stream, which has its own order
    n: int
    size: int  # of a step's batch
    parts: int  # the micro-batches in a step's batch
    prepare: Preparation

    @property
    def are_stacked(self) -> bool:
        """Whether one read gives the batches of all workers."""
        return isinstance(self.samples, Tensors) and not self.prepare.flipped

    def read_stacked(self, workers: Tensor, step: int | Tensor) -> Batch:
        """Return inputs (m, b, …) and targets (m, b, …), valid until the next call. It needs `are_stacked`."""
        assert isinstance(self.samples, Tensors)
        assert self.draw is not None
        feeder = self.prepare.feeder
        index = self.draw(*on_host(workers, step))
        padded = self.draw.batch is None
        batch = feeder.selected(self.samples, (index.clamp(min=0) if padded else index).reshape(-1))
        inputs, targets = (mapped(lambda t: t.view(*index.shape, *t.shape[1:]), part) for part in batch)
        if padded:
            for t in tensors(targets):
                is_padding = devices.upload(index < 0, feeder.device).view(*index.shape, *[1] * (t.ndim - 2))
                t.masked_fill_(is_padding, torch.nan if t.is_floating_point() else BLANK)
        return self.prepare.transform(inputs, workers, step), targets

    def read_each(self, workers: Tensor, step: int | Tensor) -> list[Batch]:
        """Return a separate batch for each worker, without padding."""
        workers, step = on_host(workers, step)
        batches = self._read(self.draw, self.size, workers, step)
        steps = torch.as_tensor(step).expand(len(workers))
        return [self.prepare(batch, worker, t) for batch, worker, t in zip(batches, workers.tolist(), steps.tolist())]

    def read_parts(self, workers: Tensor, step: int | Tensor) -> list[list[Batch]]:
        """Return each worker's micro-batches, each collated separately."""
        workers, step = on_host(workers, step)
        count = self.parts
        draw = None if self.draw is None else _DrawPart(self.draw, count)
        parts = [self._read(draw, self.size // count, workers, count * step + k) for k in range(count)]
        steps = torch.as_tensor(step).expand(len(workers)).tolist()
        return [
            [self.prepare(part, worker, count * t + k) for k, part in enumerate(worker_parts)]
            for worker_parts, worker, t in zip(zip(*parts), workers.tolist(), steps)
        ]

    def _read(self, draw: Any, size: int, workers: Tensor, step: int | Tensor) -> list[Batch]:
        if isinstance(self.samples, Stream):
            return self.samples.of_step(self.n, size, self.prepare.seed, workers, step)
        if isinstance(self.samples, Loaded):
            return self.samples.of_step(draw, self.prepare.seed, workers, step)
        return [self.samples.subset(row[row >= 0]).first(len(row)) for row in draw(workers, step)]

    def read_first(self, worker: int, count: int, cuts: int) -> list[Batch]:
        """Return the first batches of a worker, each cut into `cuts`, or of a stream. The loaders stay at their step."""
        samples = self.samples
        if self.draw is None:
            stored = list(itertools.islice(samples.blocks(self.size // self.parts), count))
            if len(stored) > 1 and len(tensors(stored[-1][0])[0]) == 1:
                stored.pop()  # a single sample has no variance
        else:
            steps = range(1 if self.draw.batch is None else count)
            rows = (self.draw(torch.tensor([worker]), step)[0] for step in steps)
            drawn = (row[row >= 0] for row in rows)
            parts = (row[part] for row in drawn for part in slices(len(row), cuts))
            if isinstance(samples, Tensors) and not any(t.is_cpu for t in tensors((samples.inputs, samples.targets))):
                device = self.prepare.feeder.device
                parts = (devices.upload(part, device) for part in parts)  # an index on the host makes it wait
            stored = [samples.subset(part).first(len(part)) for part in parts]
        return [self.prepare(batch, worker, step) for step, batch in enumerate(stored)]


class _DrawPart(NamedTuple):
    """Draws the indices (m, b) of micro-batch k of step t, whose `number` is parts · t + k. A loader compares it to prefetch."""

    draw: Batches
    parts: int

    def __call__(self, workers: Tensor, number: int | Tensor) -> Tensor:
        samples = self.draw(workers, number // self.parts).unflatten(1, (self.parts, -1))
        return samples[torch.arange(len(workers)), number % self.parts]


def on_host(workers: Tensor, step: int | Tensor) -> tuple[Tensor, int | Tensor]:
    return workers.cpu(), step.cpu() if isinstance(step, Tensor) else step
