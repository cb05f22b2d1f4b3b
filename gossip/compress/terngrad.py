"""TernGrad: each coordinate becomes −M, 0 or M, M the largest magnitude, without bias (Wen et al. 2017, arXiv 1705.07878)."""

import math
from dataclasses import dataclass

from torch import Tensor

from gossip.compress._hints import CompressorHints
from gossip.compress.coding.codes import Codes, checked_key
from gossip.compress.compressor import checked_rows
from gossip.compress.qsgd import QSGD, quantised
from gossip.compress.surrogate import Shortened, Surrogate, of_quantiser


@dataclass(frozen=True)
class TernGrad(CompressorHints):
    """TernGrad: unbiased quantization to three levels.

    C(x) = M · sign(x) · b, M = ‖x‖_∞, b Bernoulli with mean |x| / M.

    Unbiased, with E‖C(x) − x‖² = M ‖x‖₁ − ‖x‖² exactly. So ω = (√d − 1) / 2, attained by one coordinate M and d − 1 of
    M / (1 + √d). `rescaled` sends C(x) / (1 + ω), a contraction with δ = 1/(1 + ω). A message is 8/5 bits per coordinate
    (five in a byte) and M.

    Args:
        rescaled: divide by 1 + ω; for CHOCO-SGD and error feedback, which need a contraction.

    >>> import torch
    >>> from gossip import rng
    >>> q = TernGrad()(torch.linspace(-1, 1, 1000)[None], rng.key(0, "doc", torch.arange(1)))
    >>> q.dense().round(decimals=5).unique().tolist(), q.bits
    ([-1.0, 0.0, 1.0], 1632)
    """

    rescaled: bool = False

    def __call__(self, x: Tensor, key: Tensor | None = None) -> Codes:
        """Compress each row of (m, d); `key` (m,) is required."""
        x = checked_rows(x)
        shrink = 1 + self.omega(x.shape[1]) if self.rescaled else 1.0
        # With one level, ⌊|x| / M + u⌋ for a uniform u is the Bernoulli variable b.
        return quantised(x, checked_key(key, x, "TernGrad"), 1, math.inf, shrink=shrink)

    @property
    def gamma(self) -> float:
        """The default consensus step size γ of the rescaled form. A ring of 25 is stable up to 1.3 (Gaussian, d = 2,000)."""
        if not self.rescaled:
            raise AttributeError("Without rescaled=True, TernGrad is not a contraction in general")
        return 0.7

    @property
    def unbiased(self) -> bool:
        """Whether E C(x) = x, which holds unless `rescaled` is set."""
        return not self.rescaled

    def shortened(self, d: int, size: int) -> Shortened:
        """Return a quantiser whose relative error on Gaussian vectors of length `size` equals this one's at length d."""
        return QSGD(1, "linf", rescaled=self.rescaled).shortened(d, size)

    def surrogate(self, d: int) -> Surrogate:
        """Return the stand-in that `gossip.probe` runs: a quantiser with the same relative error on short vectors."""
        return of_quantiser(self, d)

    def omega(self, d: int) -> float:
        """ω = (√d − 1) / 2 of the unbiased form."""
        return (math.sqrt(d) - 1) / 2

    def delta(self, d: int) -> float:
        """δ = 1/(1 + ω) if `rescaled`; else 1 − ω, negative from d = 10 on."""
        return 1 / (1 + self.omega(d)) if self.rescaled else 1 - self.omega(d)
