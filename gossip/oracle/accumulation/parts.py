"""Splits a batch into micro-batches ("parts"), and accumulates their gradients into the gradient of the whole batch."""

from collections.abc import Mapping, Sequence
from enum import Enum
from itertools import pairwise
from typing import Any

import torch
from torch import Tensor

from gossip import rng
from gossip.oracle.calls import Batch, tensors


def slices(size: int, count: int) -> list[slice]:
    """Split `size` samples into at most `count` slices whose lengths differ by at most 1. None is empty unless `size` is 0.

    >>> [(part.start, part.stop) for part in slices(5, 2)], len(slices(2, 8))
    ([(0, 2), (2, 5)], 2)
    """
    count = max(1, min(size, count))
    return [slice(a, b) for a, b in pairwise(size * k // count for k in range(count + 1))]


def size_of(batch: Batch, axis: int = 0) -> int:
    """Return the batch size, and raise `ValueError` unless all tensors of the batch have that length along `axis`."""
    sizes = {t.shape[axis] if t.ndim > axis else None for t in tensors(batch)}
    if len(sizes) != 1 or (size := sizes.pop()) is None:
        raise ValueError(
            f"To accumulate gradients, all tensors of a batch must have the batch size on axis {axis}, got the shapes "
            f"{[tuple(t.shape) for t in tensors(batch)]}. Split the batch yourself and call Oracle.each_in_parts."
        )
    return size


def can_be_cut(two: Any, three: Any) -> bool:
    """Return whether batches can be split along axis 0, given example batches of two and of three samples.

    They can if they hold only constants, and dense tensors whose first axis is the batch axis.

    >>> can_be_cut({"x": torch.ones(2, 5)}, {"x": torch.ones(3, 7)}), can_be_cut(torch.ones(5, 2), torch.ones(5, 3))
    (True, False)
    """
    if isinstance(two, Tensor):
        return (two.shape[:1], three.shape[:1]) == ((2,), (3,)) and two.layout == torch.strided
    if isinstance(two, Mapping):
        return two.keys() == three.keys() and all(can_be_cut(two[key], three[key]) for key in two)
    if isinstance(two, tuple | list):
        return len(two) == len(three) and all(map(can_be_cut, two, three))
    return isinstance(two, bool | int | float | str | None) and two == three


def keys_of_part(keys: Tensor | None, part: int) -> Tensor | None:
    """Derive the random keys (m,) of micro-batch number `part` from the keys of the whole batches."""
    return None if keys is None else rng.key(0, "part", keys, part)


class Rule(Enum):
    """A rule that combines the losses L_k of micro-batches, whose denominators are w_k, into the loss of the whole batch."""

    MEAN = "a mean, by its denominator or else its samples"  # Σ w_k L_k / Σ w_k
    GUARDED = "a mean, and a part without targets as nothing"  # the same for a loss that divides by max(1, w_k)
    SAMPLES = "a mean over its samples"  # with the number of samples in place of w_k
    SUM = "a sum"  # Σ L_k

    def weigh(self, losses: Tensor, denominators: Tensor, samples: Sequence[int]) -> Tensor:
        """Return the weights (k,) of k micro-batches, given their losses, denominators and numbers of samples."""
        if self is Rule.SUM:
            return torch.ones_like(denominators)
        if self is Rule.SAMPLES:
            return denominators.new_tensor(samples)
        if self is Rule.GUARDED:
            return denominators.masked_fill((losses == 0) & (denominators <= 1), 0)
        return denominators


class WeightedMean:
    """Accumulates each worker's weighted mean g = Σ_k w_k g_k / Σ_k w_k of micro-batch gradients, and likewise of the losses.

    The gradients have the shape (m, d) of x. `Rule.SUM` omits the division.

    Attributes:
        is_uneven: (m,) whether a worker's micro-batches had different denominators.
        has_zero: (m,) whether one of a worker's micro-batches had the loss 0.
    """

    def __init__(self, x: Tensor, rule: Rule = Rule.MEAN) -> None:
        self.g = torch.zeros_like(x)
        self.losses = x.new_zeros(len(x))
        self.weights = x.new_zeros(len(x))
        self.rule = rule
        self._last = x.new_full((len(x),), torch.nan)
        self.is_uneven, self.has_zero = x.new_zeros(2, len(x), dtype=torch.bool)

    def add(self, g: Tensor, weighed: Tensor, samples: Sequence[int], rows: list[int] | slice = slice(None)) -> None:
        """Add one micro-batch of the workers `rows`. Their gradients `g` (k, d) are overwritten.

        `weighed` (k, 2) holds their losses and denominators.
        """
        losses, denominators = weighed.unbind(1)
        self.is_uneven[rows] |= (denominators - self._last[rows]).abs() > 0
        self.has_zero[rows] |= losses == 0
        self._last[rows] = denominators
        weights = self.rule.weigh(losses, denominators, samples)
        empty = weights == 0  # a mean over no targets is NaN, which must not enter the sum
        self.g[rows] += g.masked_fill_(empty[:, None], 0).mul_(weights[:, None])
        self.losses[rows] += losses.masked_fill(empty, 0) * weights
        self.weights[rows] += weights

    def result(self) -> tuple[Tensor, Tensor]:
        """Return the gradients (m, d) and losses (m,). A worker without targets gets gradient 0 and loss NaN, as in torch."""
        if self.rule is Rule.SUM:
            return self.g, self.losses
        losses = self.losses / self.weights
        if self.rule is Rule.GUARDED:
            losses.masked_fill_(self.weights == 0, 0)
        return self.g.div_(self.weights.masked_fill(self.weights == 0, 1)[:, None]), losses
