"""b-bit ∞-norm quantiser: levels of the largest magnitude, in exactly b bits (Liu et al. 2021, arXiv 2007.00232)."""

import math
from dataclasses import dataclass

from torch import Tensor

from gossip.compress._hints import CompressorHints
from gossip.compress.coding.codes import Codes, checked_key
from gossip.compress.coding.tiles import check_bucket
from gossip.compress.compressor import checked_rows
from gossip.compress.qsgd import QSGD, quantised
from gossip.compress.surrogate import Shortened, Surrogate, of_quantiser


@dataclass(frozen=True)
class LInf(CompressorHints):
    """Unbiased stochastic quantization, scaled by the maximum norm.

    C(x) = (‖x‖_∞ / s) · sign(x) · ⌊s |x| / ‖x‖_∞ + u⌋, s = 2^(b−1) − 1, u uniform in (0, 1).

    Unbiased: E‖C(x) − x‖² ≤ d ‖x‖_∞² / (4 s²), and ≤ ω ‖x‖² with ω = (√(1 + (d − 1)/s²) − 1) / 2. A message is b bits per
    coordinate and one norm per bucket. LEAD's paper has 2^(b−1) levels on either side of zero. These are 2^b + 1
    codes, too many for b bits. That quantiser is `QSGD(levels=2 ** (b - 1), norm="linf")`.

    Args:
        bits: b from 2 to 8.
        bucket: how many coordinates share a norm, a multiple of 8; None for the whole message.

    >>> import torch
    >>> from gossip import rng
    >>> LInf(bits=3)(torch.tensor([[3.0, -2.0, 0.0, 1.0]]), rng.key(0, "doc", torch.arange(1))).dense().round()
    tensor([[ 3., -2.,  0.,  1.]])
    """

    bits: int = 4
    bucket: int | None = None

    def __post_init__(self) -> None:
        if self.bits not in range(2, 9):
            raise ValueError(
                f"bits must be an integer from 2 to 8, got {self.bits!r}. For one bit, use Sign or OneBit."
            )
        check_bucket(self.bucket)

    @property
    def levels(self) -> int:
        """The number of levels on either side of zero, s = 2^(b−1) − 1."""
        return 2 ** (self.bits - 1) - 1

    def __call__(self, x: Tensor, key: Tensor | None = None) -> Codes:
        """Compress each row of x (m, d); `key` (m,) is required."""
        x = checked_rows(x)
        return quantised(x, checked_key(key, x, "LInf"), self.levels, math.inf, self.bucket)

    @property
    def gamma(self) -> float:
        """The default consensus step size γ, for 4 bits or more. A ring of 25 is stable up to 1.3 (Gaussian, d = 2,000)."""
        if self.bits < 4:
            raise AttributeError(f"LInf with {self.bits} bits is not a contraction in general")
        return 0.7

    unbiased = True

    def shortened(self, d: int, size: int) -> Shortened:
        """Return a quantiser whose relative error on Gaussian vectors of length `size` equals this one's at length d."""
        return QSGD(self.levels, "linf", self.bucket).shortened(d, size)

    def surrogate(self, d: int) -> Surrogate:
        """Return the stand-in that `gossip.probe` runs: a quantiser with the same relative error on short vectors."""
        return of_quantiser(self, d)

    def omega(self, d: int) -> float:
        """ω = (√(1 + (d − 1)/s²) − 1) / 2, d at most the bucket."""
        return QSGD(self.levels, "linf", self.bucket).omega(d)

    def delta(self, d: int) -> float:
        """δ = 1 − ω, which may be negative."""
        return 1 - self.omega(d)
