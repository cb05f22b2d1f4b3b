"""Partitions and batches of more samples than fit in memory: sample numbers are computed when they are needed, not stored."""

from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np
import torch
from torch import Tensor

from experiments.data.supervised.batches import Batches
from gossip import rng

_ROUNDS = 6  # of the Feistel network
_ODD = np.uint64(0x9E3779B97F4A7C15), np.uint64(0xD6E8FEB86659FD93)


def permute(places: np.ndarray, size: int, keys: int | np.ndarray) -> np.ndarray:
    """The numbers at these places of a random permutation of 0 … size − 1, which an int64 key chooses.

    A Feistel network permutes the numbers below the next power of two. It is applied again until the result is below `size`
    (cycle walking; Black and Rogaway 2002, "Ciphers with arbitrary finite domains").

    >>> sorted(permute(np.arange(5), 5, keys=1).tolist()), permute(np.arange(2), 10**15, keys=1).shape
    ([0, 1, 2, 3, 4], (2,))
    """
    bits = max(4, (size - 1).bit_length())
    numbers, keys = places.astype(np.uint64), np.broadcast_to(np.asarray(keys, np.int64).view(np.uint64), places.shape)
    walking = np.ones(places.shape, bool)
    while walking.any():
        x, key = numbers[walking], keys[walking]
        for k in range(_ROUNDS):
            low_bits = (bits + k % 2) // 2
            low, high = np.uint64(low_bits), np.uint64(bits - low_bits)
            kept = x & np.uint64((1 << low_bits) - 1)
            hashed = (key + (kept << np.uint64(3)) + np.uint64(k)) * _ODD[0]
            hashed = (hashed ^ hashed >> np.uint64(32)) * _ODD[1]
            x = kept << high | (x >> low) ^ (hashed >> np.uint64(64) - high)
        numbers[walking] = x
        walking = numbers >= size
    return numbers.astype(np.int64)


@dataclass(frozen=True, eq=False)
class Part:
    """Some `places` of a random order of all sample numbers in some ranges. A slice of it is a part, too.

    >>> part = Part.of([range(3), range(10, 12)], key=0)
    >>> sorted(part[:2].numbers(np.arange(2)).tolist() + part[2:].numbers(np.arange(3)).tolist())
    [0, 1, 2, 10, 11]
    """

    starts: np.ndarray  # (r,) of the ranges
    before: np.ndarray  # (r + 1,) how many numbers the earlier ranges have
    key: int
    places: range

    @classmethod
    def of(cls, ranges: Sequence[range], key: int) -> "Part":
        """All numbers of these ranges."""
        before = np.cumsum([0, *map(len, ranges)])
        return cls(np.array([each.start for each in ranges]), before, key, range(before[-1]))

    def __len__(self) -> int:
        return len(self.places)

    def __getitem__(self, places: slice) -> "Part":
        return replace(self, places=self.places[places])

    def numbers(self, places: np.ndarray) -> np.ndarray:
        """The sample numbers at these places, which are below its length."""
        drawn = permute(self.places.start + places * self.places.step, int(self.before[-1]), self.key)
        inside = self.before.searchsorted(drawn, "right") - 1
        return self.starts[inside] + drawn - self.before[inside]


def numbers_at(parts: Sequence[Part], places: np.ndarray) -> np.ndarray:
    """The sample numbers at these places of several parts in a row."""
    before = np.cumsum([0, *map(len, parts)])
    inside, numbers = before.searchsorted(places, "right") - 1, np.empty_like(places)
    for k in np.unique(inside):
        numbers[inside == k] = parts[k].numbers(places[inside == k] - before[k])
    return numbers


@dataclass(frozen=True, eq=False)
class LazyPartition:
    """The disjoint parts of n workers. With `reshuffle`, batches are drawn from all parts, see `partition.reshuffled`."""

    parts: tuple[Part, ...]
    note: str
    reshuffle: bool = False

    @property
    def sizes(self) -> Tensor:
        """(n,) the samples of each worker."""
        return torch.tensor([len(part) for part in self.parts])

    def report(self) -> str:
        """The sizes of the parts, and how they were made."""
        sizes = self.sizes
        each = " to ".join(map(str, sorted({int(sizes.min()), int(sizes.max())})))
        return f"{len(sizes)} workers with {each} samples each; {self.note}"


class LazyBatches(Batches):
    """`Batches` of a `LazyPartition`: each epoch is another permutation of a worker's samples, and step t takes the next b.

    >>> batches = LazyBatches(LazyPartition((Part.of([range(4)], key=0),), ""), batch=2, seed=0)
    >>> sorted(torch.cat([batches(torch.tensor([0]), step)[0] for step in (2, 3)]).tolist())
    [0, 1, 2, 3]
    """

    batch: int  # pyrefly: ignore[bad-override-mutable-attribute]

    def __init__(self, partition: LazyPartition, batch: int, seed: int) -> None:
        self.partition, self.batch, self.seed = partition, batch, seed

    def __call__(self, workers: Tensor, step: int | Tensor) -> Tensor:
        parts, steps = self.partition.parts, torch.as_tensor(step).expand(len(workers))
        rows = np.empty((len(workers), self.batch), np.int64)
        for row, worker, t in zip(rows, workers.tolist(), steps.tolist()):
            stream, turn = (0, t * len(parts) + worker) if self.partition.reshuffle else (worker, t)
            row[:] = self.samples_at(stream, turn * self.batch + np.arange(self.batch))
        return torch.from_numpy(rows)

    def samples_at(self, stream: int, positions: np.ndarray) -> np.ndarray:
        """The samples at these positions of a worker's endless order. A reshuffled partition has only the stream 0."""
        parts = self.partition.parts if self.partition.reshuffle else [self.partition.parts[stream]]
        size = sum(map(len, parts))
        epochs, places = np.divmod(positions, size)
        keys = rng.key(self.seed, "batch", stream, torch.from_numpy(epochs)).numpy()
        return numbers_at(parts, permute(places, size, keys))

    def most_uses(self, begin: Tensor, end: Tensor) -> int:
        sizes = self.partition.sizes
        if self.partition.reshuffle:
            begin, end, sizes = len(sizes) * begin.min(), len(sizes) * end.max(), sizes.sum()
        return int((end - begin).minimum((end * self.batch - 1) // sizes - begin * self.batch // sizes + 1).max())
