"""Threshold: every coordinate that is large for its row, up to a maximum number (Sahu et al. 2021, arXiv 2108.00951)."""

from __future__ import annotations

import math
from dataclasses import dataclass

import torch
from torch import Tensor

from gossip.compress._hints import CompressorHints
from gossip.compress.coding.index import pack, packed_bytes, unpack
from gossip.compress.coding.measure import norms
from gossip.compress.coding.sparse import Sparse
from gossip.compress.compressor import check_ratio, checked_rows, kept
from gossip.compress.surrogate import ROUNDS, Surrogate
from gossip.compress.topk import above
from gossip.network.block import Block
from gossip.network.payload import Dense, Payload, refuse_non_finite
from graphs.numbers import number


@dataclass(frozen=True)
class Threshold(CompressorHints):
    """Sparsification by a threshold on the magnitude.

    Keep the coordinates with |x_c| ≥ threshold · ‖x‖_∞, unscaled, but at most the k = max(1, round(ratio · d)) largest.

    A contraction with δ ≥ 1/d, because the largest coordinate is kept. For equal magnitudes δ = k/d. `relative=False` keeps
    |x_c| ≥ threshold, which has the least total error for a given number of sent values. That is not a contraction, because a
    row of small values is dropped entirely. A message is a count, the values and their packed indices, so its length varies.

    Args:
        threshold: a fraction of the largest magnitude, in (0, 1]; with `relative=False` a magnitude > 0.
        ratio: the largest fraction of coordinates that is kept, in (0, 1].
        relative: whether the threshold is relative to the largest magnitude of the row.

    Raises:
        ValueError: a row holds NaN or an infinity. The message names the row.

    >>> q = Threshold(0.5, ratio=1.0)(torch.tensor([[-9.0, 1.0, 5.0, -7.0], [0.0, 1.0, 0.0, 0.0]]))
    >>> q.dense(), q.used.tolist()           # 3 and 1 values in float32, with a byte of indices
    (tensor([[-9.,  0.,  5., -7.],
            [ 0.,  1.,  0.,  0.]]), [13, 5])
    """

    threshold: float = 0.5
    ratio: float = 0.1
    relative: bool = True
    _codes_on_host = True

    def __post_init__(self) -> None:
        check_ratio(self.ratio)
        is_positive = 0 < number("threshold", self.threshold) < float("inf")
        if self.relative and not (is_positive and self.threshold <= 1):
            raise ValueError(
                f"threshold must be in (0, 1], got {self.threshold!r}. It is a fraction of the largest magnitude, unless "
                "relative=False."
            )
        if not is_positive:
            raise ValueError(f"threshold must be positive and finite, got {self.threshold!r}")

    def __call__(self, x: Tensor, key: Tensor | None = None) -> Kept:
        """Compress each row of (m, d)."""
        x = checked_rows(x)
        m, d = x.shape
        cap = kept(self.ratio, d)  # k
        peak = norms(x, math.inf)[:, 0]  # ‖x‖_∞
        refuse_non_finite(peak.isfinite())
        floor = peak.to(x.dtype) * self.threshold if self.relative else x.new_full((m,), self.threshold)
        blob = x.new_zeros((m, capacity(d, cap, x.element_size())), dtype=torch.uint8)
        count = torch.zeros(m, 1, dtype=torch.int32)
        for i in range(m):
            index, values = above(x[i : i + 1], floor[i], cap)  # |x_c| ≥ floor, but at most the k largest
            count[i] = len(index)
            if len(index):
                row = torch.cat((_bytes(values), pack(index[None], d)[0]))
                blob[i, : len(row)] = row
        return Kept(count.to(x.device), blob, d, x.dtype)

    @property
    def gamma(self) -> float:
        """The default consensus step size γ = 4 · ratio · (1 − threshold).

        With the default options, that is half the stability limit for Gaussian vectors on a ring of 25.
        """
        return min(1.0, max(1e-3, 4 * self.ratio * (1 - self.threshold)))

    def surrogate(self, d: int) -> Surrogate:
        """Return the stand-in that `gossip.probe` runs: this compressor with a dense payload."""
        return Surrogate(DenseThreshold(self), min(d, 400), short=ROUNDS)

    def delta(self, d: int) -> float:
        """δ = 1/d; 0 if not `relative`."""
        return 1 / d if self.relative else 0.0


@dataclass(frozen=True)
class DenseThreshold:
    """`Threshold` with a dense payload, which is not packed.

    >>> DenseThreshold(Threshold(0.5, ratio=1.0))(torch.tensor([[-9.0, 1.0, 5.0, -7.0]])).x
    tensor([[-9.,  0.,  5., -7.]])
    """

    threshold: Threshold

    def __call__(self, x: Tensor, key: Tensor | None = None) -> Dense:
        """Compress each row of (m, d)."""
        refuse_non_finite(x.isfinite().all(1))
        magnitude = x.abs()
        largest = magnitude.topk(kept(self.threshold.ratio, x.shape[1]), 1).values
        floor = self.threshold.threshold * (largest[:, :1] if self.threshold.relative else 1)
        # Keep what reaches both the floor and the k-th largest magnitude.
        return Dense(x * (magnitude >= torch.maximum(largest[:, -1:], torch.as_tensor(floor, dtype=x.dtype))))


def capacity(d: int, cap: int, itemsize: int) -> int:
    """Return how many bytes `cap` values and their packed indices take, for a row of d elements."""
    return cap * itemsize + packed_bytes(d, cap)


@dataclass(frozen=True)
class Kept(Payload):
    """The payload of `Threshold`. Each row of `blob` (m, capacity) begins with `count` (m, 1) values and their packed indices."""

    count: Tensor
    blob: Tensor
    d: int
    dtype: torch.dtype

    def parts(self) -> tuple[Tensor, ...]:
        return self.count, self.blob

    def like(self, parts: tuple[Tensor, ...]) -> Kept:
        return Kept(*parts, d=self.d, dtype=self.dtype)

    @property
    def used(self) -> Tensor:
        counts = self.count[:, 0].tolist()
        sizes = [capacity(self.d, count, self.dtype.itemsize) if count else 0 for count in counts]
        return torch.tensor(sizes, dtype=torch.int64)

    def row(self, i: int) -> Sparse:
        """Decode row i to a `Sparse` payload with values and indices of shape (1, count)."""
        count = int(self.count[i])
        split = count * self.dtype.itemsize
        values = self.blob[i, :split].clone().view(self.dtype)[None]
        if count == 0:
            return Sparse(values, torch.empty((1, 0), dtype=torch.int64, device=values.device), self.d)
        packed = self.blob[i, split : split + packed_bytes(self.d, count)][None]
        return Sparse(values, unpack(packed, self.d, count), self.d)

    def dense(self) -> Tensor:
        zeros = self.blob.new_zeros((len(self.blob), self.d), dtype=self.dtype)
        self.add_to(zeros)
        return zeros

    def add_into(self, into: Tensor, block: Block, scale: float = 1.0) -> None:
        for j in block.src.unique().tolist():
            receivers = block.src == j
            received = self.row(j)
            for i, weight in zip(block.dst[receivers].tolist(), block.weight[receivers].tolist()):
                into[i].index_add_(0, received.index[0], received.values[0], alpha=weight * scale)

    def add_to(self, into: Tensor, scale: float = 1.0) -> None:
        for i in range(len(into)):
            self.row(i).add_to(into[i : i + 1], scale)


def _bytes(values: Tensor) -> Tensor:
    return values.contiguous().view(torch.uint8)
