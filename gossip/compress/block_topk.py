"""Block top-k: whole blocks of neighbouring coordinates, those of largest 2-norm (Fei et al. 2021, OmniReduce, SIGCOMM)."""

from __future__ import annotations

from dataclasses import dataclass, replace

import torch
from torch import Tensor

from gossip.compress._hints import CompressorHints
from gossip.compress.coding.screening import is_screened
from gossip.compress.coding.sparse import Sparse, check_indices, sparse
from gossip.compress.compressor import Indexed, check_ratio, checked_rows, kept
from gossip.compress.surrogate import Surrogate, of_sparsifier
from gossip.compress.topk import largest
from gossip.network.payload import Payload, refuse_non_finite
from graphs.numbers import WHOLE


@dataclass(frozen=True)
class BlockTopK(CompressorHints):
    """Top-k sparsification of whole blocks.

    Cut a row into ⌈d/b⌉ blocks of b coordinates and keep the k_b = max(1, round(ratio · ⌈d/b⌉)) of largest 2-norm.

    It is a contraction with δ ≥ k_b / ⌈d/b⌉, with equality when all blocks have the same norm. Ties go to the first block. A
    message is k_b · b values (the last block padded with zeros) and one index per block, packed if that is smaller.

    Args:
        ratio: the fraction of blocks that is kept, in (0, 1].
        block: b, coordinates per block.
        indices: see `TopK`.

    Raises:
        ValueError: a row holds NaN or an infinity. The message names the row.

    >>> BlockTopK(0.5, block=2)(torch.tensor([[3.0, 3.0, 4.0, 1.0, 0.0]])).dense()
    tensor([[3., 3., 4., 1., 0.]])
    >>> BlockTopK(0.3, block=2)(torch.tensor([[3.0, 3.0, 4.0, 1.0, 0.0]])).dense()
    tensor([[3., 3., 0., 0., 0.]])
    """

    ratio: float = 0.01
    block: int = 64
    indices: str = "auto"

    def __post_init__(self) -> None:
        check_ratio(self.ratio)
        check_indices(self.indices)
        if not isinstance(self.block, WHOLE) or self.block < 1:
            raise ValueError(f"block must be an integer >= 1, got {self.block!r}")

    def __call__(self, x: Tensor, key: Tensor | None = None) -> Blocks:
        """Compress each row of (m, d)."""
        x = checked_rows(x)
        m, d = x.shape
        b = self.size(d)
        full = d // b * b  # the coordinates in complete blocks
        energy = _energy(x, full, b) if d else x  # the squared 2-norm of each block
        if not is_screened():
            refuse_non_finite(energy.isfinite().all(1))
        index, _ = largest(energy, kept(self.ratio, energy.shape[1]))  # the k_b blocks that are kept
        columns = (index[:, :, None] * b + torch.arange(b, device=x.device)).flatten(1)  # their coordinates
        values = x.gather(1, columns.clamp(max=d - 1))
        if full < d:
            values.masked_fill_(columns >= d, 0)  # pads the last block
        return Blocks(sparse(values.view(m, index.shape[1], b), index, energy.shape[1], self.indices), d, b)

    @property
    def gamma(self) -> float:
        """The default consensus step size γ = 2 · ratio. On Gaussian vectors, a ring of 25 is stable up to 2.8 · ratio."""
        return min(1.0, 2 * self.ratio)

    def size(self, d: int) -> int:
        """Return the block size for rows of d elements: `block`, but at most d."""
        return max(1, min(self.block, d))

    def kept(self, d: int) -> int:
        """Return how many values are sent for a row of d elements."""
        return kept(self.ratio, -(-d // self.size(d))) * self.size(d)

    def surrogate(self, d: int) -> Surrogate:
        """Return the stand-in that `gossip.probe` runs: this compressor with unpacked indices."""
        return of_sparsifier(replace(self, indices="plain"), d, self.kept)

    def delta(self, d: int) -> float:
        """δ = k_b / ⌈d/b⌉."""
        blocks = -(-d // self.block)
        return kept(self.ratio, blocks) / blocks


def _energy(x: Tensor, full: int, b: int) -> Tensor:
    """Return the squared 2-norms (m, blocks) of the blocks. Rows are scaled first if their squares would under- or overflow."""
    dtype = torch.float32 if x.element_size() < 4 else x.dtype

    def squared_norms(x: Tensor) -> Tensor:
        parts = [x[:, :full].unflatten(1, (-1, b)), x[:, None, full:]]
        norms = [torch.linalg.vector_norm(p, dim=2, dtype=dtype) for p in parts if p.shape[1] * p.shape[2]]
        return torch.cat(norms, 1).square_()

    energy = squared_norms(x)
    if is_screened():
        return energy
    max_energy = energy.amax(1)
    if bool(((max_energy < torch.finfo(dtype).tiny * 2**60) | ~max_energy.isfinite()).any()):
        peak = x.abs().amax(1, keepdim=True).to(dtype)
        energy = squared_norms(x / peak.masked_fill(peak == 0, 1))
    return energy


@dataclass(frozen=True)
class Blocks(Indexed, Payload):
    """The payload of `BlockTopK`: the values `inner.values` (m, k_b, b) of the blocks with the indices `inner.index`."""

    inner: Payload
    d: int
    b: int

    @property
    def values(self) -> Tensor:
        """The values (m, k_b · b) of all kept blocks."""
        return self.parts()[0]

    def parts(self) -> tuple[Tensor, ...]:
        values, index = self.inner.parts()
        return values.flatten(1), index

    def like(self, parts: tuple[Tensor, ...]) -> Blocks:
        values = parts[0].unflatten(1, (-1, self.b))
        return Blocks(self.inner.like((values, *parts[1:])), self.d, self.b)

    def indexed(self) -> Sparse:
        """Return a `Sparse` payload with an index per value. Padding is reset to zero, as a quantiser may have changed it."""
        inner = self.inner.indexed() if not isinstance(self.inner, Sparse) else self.inner  # type: ignore[attr-defined]
        columns = inner.index.long()[:, :, None] * self.b + torch.arange(self.b, device=inner.index.device)
        columns = columns.flatten(1)
        values = self.values.masked_fill(columns >= self.d, 0) if self.d % self.b else self.values
        return Sparse(values, columns.clamp_(max=self.d - 1), self.d)

    def dense(self) -> Tensor:
        zeros = self.values.new_zeros(len(self.values), self.d)
        self.add_to(zeros)
        return zeros
