"""The batches of a run that was resumed with another batch size or number of workers: they go on at the first unused sample.

With the same workers, each goes on in its own order of samples. With other workers, what the former ones have left of their epoch
is dealt out first, if the partition is `iid` or `reshuffled` and holds nothing out. In any other it matters which worker has a
sample, so the new workers read their own parts.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import lru_cache
from itertools import pairwise
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from experiments.data.lazy_partition import LazyBatches, LazyPartition
from experiments.data.partition import Partition, iid
from experiments.data.supervised.batches import Batches, batches_of


class Stage(NamedTuple):
    """The part of a run between two resumes that have changed its batches.

    Attributes:
        batch: samples of a worker's step; 0 for a full batch.
        begin, end: the numbers of each worker's first step and of the one after its last; one entry if all have the same. The
            present stage has no end.
    """

    n: int
    batch: int
    begin: list[int]
    end: list[int]

    @property
    def steps(self) -> np.ndarray:
        """(n,) the steps of each worker in a stage that has ended."""
        return np.broadcast_to(np.subtract(self.end, self.begin), self.n)


class Order(NamedTuple):
    """An endless order of samples for each worker: `lead` (n,) of them, and then epochs of `sizes` (n,).

    Attributes:
        take: (worker, positions in its order) → sample numbers.
    """

    take: Callable[[int, np.ndarray], np.ndarray]
    lead: np.ndarray
    sizes: np.ndarray


class ContinuedBatches(Batches):
    """The batches of the last of these stages.

    Args:
        plain: those of a run that had this batch size and partition from its start.
        deals_rest: whether samples may go to other workers than the partition says, until their epoch ends.
    """

    batch: int  # pyrefly: ignore[bad-override-mutable-attribute]

    def __init__(
        self, plain: Batches, partition: Partition | LazyPartition, stages: Sequence[Stage], deals_rest: bool = True
    ) -> None:
        present = stages[-1]
        self.plain, self.partition, self.stages, self.batch, self.seed = (
            plain,
            partition,
            stages,
            present.batch,
            plain.seed,
        )
        self._begin = np.broadcast_to(min(present.begin) if partition.reshuffle else present.begin, present.n)
        self._order, self._used = self._replay(deals_rest and _is_iid(partition, self.seed))

    def _replay(self, deals_rest: bool) -> tuple[Order, np.ndarray]:
        """The orders of the present stage, and how many samples of each were used before it."""

        def order_for(n: int) -> Order:
            return _make_order(_deal(self.partition, n, self.seed) if deals_rest else self.partition, self.seed)

        def count(stage: Stage, steps: np.ndarray) -> np.ndarray:
            return stage.batch * (stage.n * steps.min(keepdims=True) if self.partition.reshuffle else steps)

        order = order_for(self.stages[0].n)
        used = count(self.stages[0], np.zeros(self.stages[0].n, np.int64))
        for stage, following in pairwise(self.stages):
            used = used + count(stage, stage.steps)
            if following.n != stage.n and deals_rest:
                order = _with_rest(order, used, order_for(following.n))
                used = np.zeros_like(order.sizes)
            elif following.n != stage.n:
                used = count(following, np.broadcast_to(following.begin, following.n))
        return order, used

    def __call__(self, workers: Tensor, step: int | Tensor) -> Tensor:
        rows = np.empty((len(workers), self.batch), np.int64)
        for row, worker, t in zip(rows, workers.tolist(), torch.as_tensor(step).expand(len(workers)).tolist()):
            done, owner = t - int(self._begin[worker]), worker
            if done < 0:  # BatchNorm's statistics are estimated on the first batches
                row[:] = self.plain(torch.tensor([worker]), t)[0].numpy()
                continue
            if self.partition.reshuffle:
                done, owner = done * len(self._begin) + worker, 0
            row[:] = self._order.take(owner, self._used[owner] + done * self.batch + np.arange(self.batch))
        return torch.from_numpy(rows)

    def most_uses(self, begin: Tensor, end: Tensor) -> int:
        """As in `Batches`, but only steps of the present stage count."""
        first, last = (np.maximum(steps.numpy() - self._begin, 0) for steps in (begin, end))
        if self.partition.reshuffle:
            first, last = len(first) * first.min(keepdims=True), len(last) * last.max(keepdims=True)
        uses, sizes = last - first, self._order.sizes
        if self._order.lead.any():  # then a sample may be in the order of two workers
            return int(2 * uses.max())
        epochs = (self._used + last * self.batch - 1) // sizes - (self._used + first * self.batch) // sizes + 1
        uses = np.minimum(uses, epochs)
        if self.partition.reshuffle or isinstance(self.partition, LazyPartition):
            return int(uses.max())
        return int(np.bincount(torch.cat(list(self.partition.parts)).numpy(), uses.repeat(sizes)).max())


def _make_order(partition: Partition | LazyPartition, seed: int) -> Order:
    """The orders in which `Batches` and `LazyBatches` read a partition. A reshuffled one has one order for all workers."""
    sizes = partition.sizes.numpy().sum(keepdims=True) if partition.reshuffle else partition.sizes.numpy()
    if isinstance(partition, LazyPartition):
        return Order(LazyBatches(partition, 1, seed).samples_at, 0 * sizes, sizes)
    permutation = lru_cache(2 * len(sizes))(batches_of(partition, 1, seed).permutation)

    def take(worker: int, positions: np.ndarray) -> np.ndarray:
        epochs, places = np.divmod(positions, sizes[worker])
        samples = np.empty_like(positions)
        for epoch in np.unique(epochs).tolist():
            samples[epochs == epoch] = permutation(worker, epoch)[places[epochs == epoch]]
        return samples

    return Order(take, 0 * sizes, sizes)


def _with_rest(former: Order, used: np.ndarray, new: Order) -> Order:
    """The new orders, after what the former ones have left of their epoch. Sample j of that rest goes to worker j mod n."""
    epochs = max(0, int((-((former.lead - used) // former.sizes)).min()))  # that the slowest worker has begun
    before = np.cumsum([0, *np.maximum(former.lead + epochs * former.sizes - used, 0)])
    n = len(new.sizes)
    lead = (before[-1] - np.arange(n) + n - 1) // n

    def take(worker: int, positions: np.ndarray) -> np.ndarray:
        samples, is_rest = np.empty_like(positions), positions < lead[worker]
        samples[~is_rest] = new.take(worker, positions[~is_rest] - lead[worker])
        places = positions * n + worker
        owners = before.searchsorted(places, "right") - 1
        for owner in np.unique(owners[is_rest]).tolist():
            own = is_rest & (owners == owner)
            samples[own] = former.take(owner, used[owner] + places[own] - before[owner])
        return samples

    return Order(take, lead, new.sizes)


def _is_iid(partition: Partition | LazyPartition, seed: int) -> bool:
    """Whether the parts are the pieces of one random order of all samples, so that `_deal` gives those of any other n."""
    if isinstance(partition, LazyPartition):
        first = partition.parts[0]
        return (
            all(part.starts is first.starts for part in partition.parts)
            and int(partition.sizes.sum()) == first.before[-1]
        )
    return all(map(torch.equal, partition.parts, iid(partition.labels, len(partition), seed).parts))


def _deal(partition: Partition | LazyPartition, n: int, seed: int) -> Partition | LazyPartition:
    if isinstance(partition, LazyPartition):
        size = int(partition.sizes.sum())
        places = (range(i * size // n, (i + 1) * size // n) for i in range(n))
        return replace(partition, parts=tuple(replace(partition.parts[0], places=own) for own in places))
    return replace(partition, parts=iid(partition.labels, n, seed).parts)
