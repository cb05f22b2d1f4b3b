"""Reads values from collated batches in the order of the samples, even if the collate function sorts or shuffles its batch."""

import copy
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from experiments.data.sampling.sources import BLOCK, Collate, Loaded, separated
from gossip.oracle.calls import Batch

Select = Callable[[Batch], Tensor | None]  # a batch of b samples → its values (b, …), or None if it has none


class Block(NamedTuple):
    """The values (b, …) of consecutive samples, in the order of the samples and in that of the collated batch."""

    ordered: Tensor
    collated: Tensor


def read_in_order(dataset: Any, collate_fn: Collate, select: Select) -> Block | None:
    """Return the values of all samples, or None unless each sample has one. Each sample is loaded once.

    >>> def collate(items):
    ...     return None, torch.tensor(sorted(items))
    >>> read_in_order([3, 1, 2], collate, lambda batch: batch[1])
    Block(ordered=tensor([3, 1, 2]), collated=tensor([1, 2, 3]))
    """
    blocks = []
    for ordered, collated in Loaded(dataset, partial(_read_block, collate_fn, select)).blocks(BLOCK):
        if collated is None:
            return None
        blocks.append((ordered, collated))
    return Block(*map(torch.cat, zip(*blocks)))


def _read_block(collate_fn: Collate, select: Select, items: list[Any]) -> Block | tuple[None, None]:
    """Collate the samples together, and one at a time: a batch of one sample has no other order."""

    def read(samples: list[Any]) -> Any:
        copies = [copy.copy(sample) for sample in samples]  # a collate function may pop the label from its sample
        return select(separated(collate_fn(copies)))

    together = read(items)
    if together is None or len(together) != len(items):
        return None, None
    alone = torch.zeros_like(together)
    for row, item in zip(alone, items):
        value = read([item])
        if value.numel() == row.numel():
            row.copy_(value.reshape(row.shape))
        else:  # the batch is padded to its longest sample, or cut to its shortest
            shared = tuple(map(slice, map(min, row.shape, value.shape[1:])))
            row[shared] = value[0][shared]
    if not torch.equal(alone.sort(0).values, together.sort(0).values):
        # The values depend on the batch, as its statistics do. They stand if they follow the samples into another order.
        order = np.random.default_rng(0).permutation(len(items)).tolist()
        shuffled = read([items[i] for i in order])
        if torch.allclose(shuffled.double(), together[order].double(), atol=1e-5, equal_nan=True):
            return Block(together, together)
    return Block(alone, together)
