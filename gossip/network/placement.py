"""The assignment of workers to processes: all in one (a simulation), one in each (real workers), or blocks."""

from dataclasses import dataclass
from functools import cached_property
from itertools import chain

import numpy as np
import torch
from torch import Tensor


@dataclass(frozen=True)
class Placement:
    """The assignment of workers 0…n−1 to processes, as seen from process `rank`.

    >>> Placement.even(6, processes=4, rank=1)
    Placement(blocks=((0, 1), (2, 3), (4,), (5,)), rank=1)
    >>> Placement.here(3).rows.tolist()
    [0, 1, 2]
    """

    blocks: tuple[tuple[int, ...], ...]
    rank: int = 0

    def __post_init__(self) -> None:
        workers = sorted(w for block in self.blocks for w in block)
        if workers != list(range(len(workers))):
            raise ValueError(
                f"blocks must contain each of the workers 0…{len(workers) - 1} exactly once, got {self.blocks}."
            )
        if not all(self.blocks):
            raise ValueError(
                f"blocks {self.blocks} leave process {self.blocks.index(())} without a worker. Every process needs at least "
                "one. Use fewer processes."
            )
        if not 0 <= self.rank < len(self.blocks):
            raise ValueError(f"rank {self.rank} is outside 0…{len(self.blocks) - 1}. There is one rank for each block.")

    @classmethod
    def here(cls, n: int) -> "Placement":
        """Return the placement with all n workers in this process."""
        return cls((tuple(range(n)),))

    @classmethod
    def even(cls, n: int, processes: int, rank: int) -> "Placement":
        """Return the placement that splits n workers into consecutive blocks of nearly equal size, one per process."""
        if n < processes:
            raise ValueError(
                f"n={n} workers cannot fill {processes} processes. Every process needs at least one worker. Use at most {n} "
                "processes, or more workers."
            )
        return cls(tuple(tuple(b.tolist()) for b in torch.arange(n).tensor_split(processes)), rank)

    @property
    def n(self) -> int:
        """The total number of workers."""
        return sum(map(len, self.blocks))

    @cached_property
    def rows(self) -> Tensor:
        """(m,) int64: the ids of the workers in this process, in the order of its rows."""
        return torch.tensor(self.blocks[self.rank])

    @cached_property
    def owner(self) -> Tensor:
        """(n,) int64: the rank of the process that runs each worker."""
        workers = np.fromiter(chain.from_iterable(self.blocks), np.int64)
        owner = np.empty_like(workers)
        owner[workers] = np.arange(len(self.blocks)).repeat(list(map(len, self.blocks)))
        return torch.from_numpy(owner)

    @property
    def alone(self) -> bool:
        """Whether all workers run in this process."""
        return len(self.blocks) == 1
