"""The buffers, such as BatchNorm's statistics, that are used to evaluate the averaged model of a simulation."""

from collections.abc import Sequence
from typing import Any, Protocol, runtime_checkable

import torch
from torch import Tensor

from gossip.oracle.buffers import buffers_of
from gossip.oracle.replica import Buffers

BATCHES = 32  # total batches for estimating BatchNorm's statistics; each worker contributes at least one


@runtime_checkable
class EstimatesStatistics(Protocol):
    """A task that can estimate BatchNorm's statistics on a worker's training data."""

    n: int

    def estimate_statistics(self, x: Tensor, worker: int, batches: int, buffers: Buffers) -> Buffers:
        """Return `buffers` with the statistics of the model x (d,), estimated on `batches` batches of the worker.

        Every call uses the same batches.
        """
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
    """Return the buffers of the averaged model x (d,), like `average_model(batches)` of `gossip.wrap`.

    Each worker estimates BatchNorm's statistics of x on its own batches, and the estimates are pooled. If the task cannot
    estimate statistics, the workers' running statistics are pooled instead. Each worker has the weight that its data have in the
    run's objective.

    Args:
        workers: the workers of this process that contribute.
        net: the network that connects them to the workers of other processes. All processes must call this function.
        own: the buffers of `workers`; by default those that the task holds.
        pool: pool the running statistics instead of estimating new ones; by default `pools` of the task's buffers.
        weights: the weights of all workers, indexed by id; by default `sample_weights` of the task's buffers.
    """
    buffers = buffers_of(task)
    per_worker = buffers.of(workers) if own is None else list(own)
    if pool is None:
        pool = buffers.pools
    if buffers.has_batchnorm and not pool and isinstance(task, EstimatesStatistics):
        batches = -(-BATCHES // task.n)
        per_worker = [
            task.estimate_statistics(x, worker, batches, current) for current, worker in zip(per_worker, workers)
        ]
    per_worker = buffers.collect(net, per_worker) if buffers else []
    if weights is None:
        weights = buffers.sample_weights
    if weights is None or not per_worker:
        return buffers.average(per_worker)
    ids = workers if net is None else net.gather(torch.tensor(list(workers))).tolist()
    return buffers.pool(per_worker, [weights[worker] for worker in ids])


def buffers_for_rows(task: Any, x: Tensor) -> list[Buffers]:
    """Return the buffers for evaluating each of the models x (k, d).

    If there is one model per worker, each gets its worker's buffers. Otherwise, each is treated as an averaged model.
    """
    buffers = buffers_of(task)
    if buffers.has_batchnorm and len(buffers.workers) not in (0, len(x)):
        workers = buffers.workers
        worker_buffers = None if buffers.trainers is None else [buffers.average()] * len(workers)
        return [average_buffers(task, row, workers, own=worker_buffers) for row in x]
    return buffers.for_rows(len(x))
