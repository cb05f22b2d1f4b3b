"""The buffers with which the averaged model of a simulation is tested."""

from collections.abc import Sequence
from typing import Any, Protocol, runtime_checkable

import torch
from torch import Tensor

from gossip.oracle.buffers import buffers_of
from gossip.oracle.replica import Buffers

BATCHES = 32  # of all workers together on which BatchNorm's statistics are estimated; each worker takes at least one


@runtime_checkable
class EstimatesStatistics(Protocol):
    """A task that can estimate BatchNorm's statistics on a worker's training data."""

    n: int

    def estimate_statistics(self, x: Tensor, worker: int, batches: int, buffers: Buffers) -> Buffers:
        """The worker's buffers with the statistics of the model x (d,) on so many of its batches; the same at every call."""
        ...


def average_buffers(
    task: Any,
    x: Tensor,
    workers: Sequence[int],
    net: Any = None,
    own: Sequence[Buffers] | None = None,
    *,
    pool: bool | None = None,
    weights: Sequence[float] | None = None,
) -> Buffers:
    """The buffers of the averaged model x (d,), as `average_model(batches)` of `gossip.wrap` gives them.

    Each worker estimates BatchNorm's statistics of x on its own batches, and these are pooled. The workers' running statistics
    are pooled instead if the task cannot estimate any. Each worker counts as much as its data do in the run's objective.

    Args:
        workers: those that count and are hosted here.
        net: joins them to the workers of other processes, all of which must call this.
        own: the buffers of these workers; by default those that the task holds.
        pool: pool the running statistics in any case; by default `pools` of the task's buffers.
        weights: of all workers by their ids; by default `sample_weights` of the task's buffers.
    """
    buffers = buffers_of(task)
    each = buffers.of(workers) if own is None else list(own)
    pool = buffers.pools if pool is None else pool
    if buffers.has_batchnorm and not pool and isinstance(task, EstimatesStatistics):
        batches = -(-BATCHES // task.n)
        each = [task.estimate_statistics(x, worker, batches, kept) for kept, worker in zip(each, workers)]
    each = buffers.collect(net, each) if buffers else []
    weights = buffers.sample_weights if weights is None else weights
    if weights is None or not each:
        return buffers.average(each)
    ids = workers if net is None else net.gather(torch.tensor(list(workers))).tolist()
    return buffers.pool(each, [weights[worker] for worker in ids])


def buffers_for_rows(task: Any, x: Tensor) -> list[Buffers]:
    """Buffers for the models x (k, d): each worker's own if there is a row for each, else those of an averaged model."""
    buffers = buffers_of(task)
    if buffers.has_batchnorm and len(buffers.held) not in (0, len(x)):
        workers = sorted(buffers.held)
        own = None if buffers.trainers is None else [buffers.average()] * len(workers)
        return [average_buffers(task, row, workers, own=own) for row in x]
    return buffers.for_rows(len(x))
