"""Random-k: k coordinates drawn at random; the seed is sent in place of the indices (Stich et al. 2018, arXiv 1809.07599)."""

from __future__ import annotations

from dataclasses import dataclass

from torch import Tensor

from gossip import rng
from gossip.compress._hints import CompressorHints
from gossip.compress.coding.codes import checked_key
from gossip.compress.coding.screening import is_screened
from gossip.compress.coding.sparse import Sparse
from gossip.compress.compressor import Indexed, check_ratio, checked_rows, kept
from gossip.devices import upload
from gossip.network.payload import Payload, refuse_in


@dataclass(frozen=True)
class RandK(CompressorHints):
    """Random-k sparsification.

    Keep k = max(1, round(ratio · d)) coordinates chosen uniformly without replacement.

    A contraction with δ = k/d, exactly in expectation. `unbiased` multiplies the values by d/k. Then E C(x) = x, and
    E‖C(x) − x‖² = ω ‖x‖² with ω = d/k − 1. A message is k values and one 64-bit key, from which the receiver draws the indices.

    Args:
        ratio: the fraction of coordinates that is kept, in (0, 1].
        unbiased: multiply by d/k. This is a contraction only if k > d/2, so do not use it in CHOCO-SGD.

    Raises:
        ValueError: the key is missing, or a kept value is NaN or an infinity. The message then names the row.

    >>> import torch
    >>> q = RandK(0.5)(torch.ones(1, 4), rng.key(0, "doc", torch.arange(1)))
    >>> float(q.dense().sum()), q.bits
    (2.0, 128)
    """

    ratio: float = 0.01
    unbiased: bool = False

    def __post_init__(self) -> None:
        check_ratio(self.ratio)

    def __call__(self, x: Tensor, key: Tensor | None = None) -> Keyed:
        """Compress each row of (m, d); `key` (m,) is required."""
        x = checked_rows(x)
        key = checked_key(key, x, "RandK")
        d = x.shape[1]
        k = self.kept(d)
        index = upload(rng.sample(key, d, k), x.device)
        values = x.gather(1, index)
        if self.unbiased:
            values.mul_(d / max(1, k))
        if not is_screened():
            refuse_in(values)
        return Keyed(values, upload(key, x.device)[:, None], d, index)

    @property
    def gamma(self) -> float:
        """The default consensus step size γ = k/d; `unbiased` has none. A ring of 25 is stable up to about 1.5 k/d (Gaussian)."""
        if self.unbiased:
            raise AttributeError("With unbiased=True, RandK is not a contraction in general")
        return self.ratio

    def kept(self, d: int) -> int:
        """Return how many values are sent for a row of d elements."""
        return kept(self.ratio, d)

    def omega(self, d: int) -> float:
        """ω = d/k − 1, for the unbiased form."""
        return d / self.kept(d) - 1

    def delta(self, d: int) -> float:
        """δ = k/d; with `unbiased`, 1 − ω, which may be negative."""
        return 1 - self.omega(d) if self.unbiased else self.kept(d) / d


@dataclass(frozen=True)
class Keyed(Indexed, Payload):
    """The payload of `RandK`: the values (m, k), and the keys (m, 1) from which the receiver draws their indices."""

    values: Tensor
    key: Tensor
    d: int
    known: Tensor | None = None  # the indices, which only the sender has without drawing them again

    def parts(self) -> tuple[Tensor, ...]:
        return self.values, self.key

    def like(self, parts: tuple[Tensor, ...]) -> Keyed:
        return Keyed(*parts, d=self.d)

    def indexed(self) -> Sparse:
        """Return the values with their indices, which are drawn from the keys unless they are known."""
        index = rng.sample(self.key[:, 0], self.d, self.values.shape[1]) if self.known is None else self.known
        return Sparse(self.values, index, self.d)
