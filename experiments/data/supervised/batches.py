"""Draws the samples of a worker's batch, as a pure function of (seed, worker, step), in any process and any order.

Worker i reads an endless stream: a permutation of its samples (epoch 0), another one (epoch 1), and so on. Step t takes the
positions t·b … t·b + b − 1 of it. So each epoch uses each sample once, and no sample is dropped or padded. All batches have b
rows, also for a worker with fewer than b samples, whose batches span several of its epochs.
"""

from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor

from experiments.data.partition import Partition
from gossip import rng
from graphs.numbers import whole

BLANK = -100  # the target of padding; torch's cross_entropy ignores it


class Batches:
    """`batches(workers, step)` is a (m, b) int64 tensor of sample numbers, valid until the next call.

    Args:
        parts: the sample numbers of each worker.
        batch: b, samples per step. None is the full batch: each sample of the worker exactly once, in (m, L) rows as long as the
            largest worker's, padded with −1.
        seed: the run's seed.

    A cache holds two blocks of each worker's stream (a block is a number of whole epochs that holds some batches), so that
    permutations are drawn for many workers together. Another one holds the batches of the next few steps. No result depends on
    them.

    >>> batches = Batches([torch.arange(6), torch.tensor([7, 8])], batch=3, seed=0)
    >>> everyone = torch.arange(2)
    >>> first, second = batches(everyone, 0).clone(), batches(everyone, 1).clone()
    >>> sorted(first[0].tolist() + second[0].tolist()), sorted(first[1].tolist() + second[1].tolist())
    ([0, 1, 2, 3, 4, 5], [7, 7, 7, 8, 8, 8])
    >>> torch.equal(batches(torch.tensor([1]), torch.tensor([0])), first[1:])
    True
    """

    def __init__(self, parts: Sequence[Tensor], batch: int | None, seed: int) -> None:
        if batch is not None and whole("batch", batch) < 1:
            raise ValueError(
                f"batch = {batch} is below 1. It is the number of samples in a step. Give null for all of them."
            )
        self.batch, self.seed, self._parts = batch, seed, parts
        if batch is None:
            self._rows = torch.nn.utils.rnn.pad_sequence(list(parts), batch_first=True, padding_value=-1)
            return
        # NumPy, as torch takes four times as long for operations on few numbers
        self._size = np.array([len(p) for p in parts])
        # Steps that are looked up together; for many workers this saves nothing.
        self._steps = min(64, max(1, 2**17 // (len(parts) * batch)))
        self._samples, self._even = torch.cat(list(parts)).numpy(), len(set(self._size.tolist())) == 1
        self._begin = self._size.cumsum() - self._size
        self._epochs = -(-self._steps * batch // self._size)
        self._block = self._size * self._epochs
        self._base = 2 * (self._block.cumsum() - self._block)
        self._stream = np.empty(2 * int(self._block.sum()) + 1, np.int64)  # the last entry takes the padding
        self._blocks = np.full((len(parts), 2), -1)  # the numbers of the cached blocks
        # The batches of the next steps, the first of these steps, and the workers.
        self._next, self._first, self._workers = np.empty((0, 0, batch), np.int64), 0, np.empty(0)

    def __call__(self, workers: Tensor, step: int | Tensor) -> Tensor:
        if self.batch is None:
            return self._rows[workers]
        rows = workers.numpy()
        if isinstance(step, Tensor):
            return torch.from_numpy(self._stream.take(self._positions(rows, step.numpy() * self.batch, self.batch)))
        if not 0 <= step - self._first < len(self._next) or not np.array_equal(self._workers, rows):
            positions = self._positions(rows, step * self.batch, self._steps * self.batch)
            positions = positions.reshape(len(rows), self._steps, self.batch).swapaxes(0, 1)
            self._next, self._first, self._workers = self._stream.take(positions), step, rows.copy()
        return torch.from_numpy(self._next[step - self._first])

    def permutation(self, worker: int, epoch: int) -> np.ndarray:
        """The samples of a worker in their order of one epoch."""
        size = int(self._size[worker])
        return self._stream.take(self._positions(np.array([worker]), epoch * size, size)[0])

    def distinct(self, workers: Tensor, step: int | Tensor) -> Tensor:
        """(m, b) True for one copy of each sample in a batch. A batch that spans several epochs may repeat samples."""
        ordered, place = self(workers, step).sort(dim=1, stable=True)
        first = ordered.diff(dim=1, prepend=ordered[:, :1] - 1) != 0
        return torch.empty_like(first).scatter_(1, place, first)

    def most_uses(self, begin: Tensor, end: Tensor) -> int:
        """A bound on the batches that hold any one sample, in each worker's steps from `begin` (n,) to before `end` (n,).

        A sample is in at most one batch for each step, and for each epoch that these steps touch.
        """
        sizes, uses = torch.tensor([len(part) for part in self._parts]), end - begin
        if self.batch is not None:
            uses = uses.minimum((end * self.batch - 1) // sizes - begin * self.batch // sizes + 1)
        return int(torch.cat(list(self._parts)).bincount(uses.repeat_interleave(sizes).double()).max())

    def _positions(self, workers: np.ndarray, first: int | np.ndarray, count: int) -> np.ndarray:
        """(m, count) positions in the cached stream, for `count` samples from number `first` of each endless stream."""
        block = self._block[workers]
        begin, end = first // block, (first + count - 1) // block
        early, late = (self._blocks[workers, wanted & 1] != wanted for wanted in (begin, end))
        late &= begin != end
        if (early | late).any():
            self._draw(np.concatenate((workers[early], workers[late])), np.concatenate((begin[early], end[late])))
        position = (first - begin * block + (begin & 1) * block)[:, None] + np.arange(count)
        length = 2 * block[:, None]  # a ring buffer
        np.subtract(position, length, out=position, where=position >= length)
        position += self._base[workers][:, None]
        return position

    def _draw(self, workers: np.ndarray, block: np.ndarray) -> None:
        """Fill in a block of each worker: epoch after epoch, its samples sorted by a hash of (worker, epoch, position)."""
        size, epochs = self._size[workers], self._epochs[workers]
        longest = int(size.max())
        count = longest * int(epochs.sum())
        # a larger table would not fit the processor's cache, or be mostly padding
        if len(workers) > 1 and count > min(2**17, 2 * int((size * epochs).sum())):
            for half in np.array_split(size.argsort(), 2):
                self._draw(workers[half], block[half])
            return
        # a row is one epoch of one worker
        worker = np.arange(len(workers)).repeat(epochs)
        within = np.arange(len(worker)) - (epochs.cumsum() - epochs)[worker]
        owner, length, position = workers[worker], size[worker][:, None], np.arange(longest)
        epoch = (block * epochs)[worker] + within
        key = rng.key(self.seed, "batch", torch.from_numpy(owner), torch.from_numpy(epoch))
        # 32 bits of hash, and the position in the lowest bits
        low, packed = longest.bit_length(), rng.successive(self.seed, "order", key, longest).numpy()
        packed &= (1 << 32) - 1
        packed <<= low
        packed |= position
        padded = int(size.min()) < longest
        if padded:
            packed[position >= length] = np.iinfo(np.int64).max
        packed.sort()
        packed &= (1 << low) - 1
        packed += self._begin[owner][:, None]
        begin = self._base[owner] + ((block & 1) * self._block[workers])[worker] + within * length[:, 0]
        if self._even:  # then each row of the stream is an epoch
            self._stream[:-1].reshape(-1, longest)[begin // longest] = self._samples.take(packed)
        else:
            target = begin[:, None] + position
            if padded:
                target[position >= length] = len(self._stream) - 1
            self._stream[target] = self._samples.take(packed, mode="clip")
        self._blocks[workers, block & 1] = block


class Reshuffled(Batches):
    """Batches of samples that are dealt anew in each epoch: step t deals the next n · b samples of one common stream.

    >>> batches = Reshuffled(torch.arange(8).split(4), batch=2, seed=0)
    >>> torch.cat([batches(torch.arange(2), step) for step in (0, 1)]).flatten().sort().values.tolist()
    [0, 1, 2, 3, 4, 5, 6, 7]
    """

    def __init__(self, parts: Sequence[Tensor], batch: int, seed: int) -> None:
        super().__init__([torch.cat(list(parts))], batch, seed)
        self._n = len(parts)

    def __call__(self, workers: Tensor, step: int | Tensor) -> Tensor:
        stream, draw = torch.zeros(1, dtype=torch.int64), super().__call__
        return torch.cat([draw(stream, place) for place in (step * self._n + workers).tolist()])

    def most_uses(self, begin: Tensor, end: Tensor) -> int:
        return super().most_uses(self._n * begin.min()[None], self._n * end.max()[None])


def batches_of(partition: Partition, batch: int | None, seed: int) -> Batches:
    """The batches of a partition's workers."""
    if not partition.reshuffle:
        return Batches(partition.parts, batch, seed)
    return Reshuffled(partition.parts, int(partition.sizes.max()) if batch is None else batch, seed)
