"""Stochastic rounding to k bits: 2^k levels between a row's extremes (Suresh et al. 2017, arXiv 1611.00429)."""

from dataclasses import dataclass
from functools import partial

import torch
from torch import Tensor

from gossip.compress._hints import CompressorHints
from gossip.compress.coding.codes import Codes, Form, checked_key, random_codes
from gossip.compress.coding.measure import in_range, refuse_overflow, scaled_back, working_dtype
from gossip.compress.coding.tiles import buckets, check_bucket, tiles
from gossip.compress.compressor import checked_rows
from gossip.compress.surrogate import Shortened, Surrogate, of_quantiser
from gossip.devices import widen, widest


@dataclass(frozen=True)
class StochasticRounding(CompressorHints):
    """Unbiased rounding to a uniform grid between the minimum and the maximum.

    C(x) = l + Δ ⌊(x − l) / Δ + u⌋, Δ = (h − l) / (2^k − 1), l and h the least and the largest number, u uniform in (0, 1).

    Unbiased, |C(x)_c − x_c| < Δ, E‖C(x) − x‖² ≤ d Δ² / 4 ≤ ω ‖x‖² with ω = d / (2 (2^k − 1)²), as (h − l)² ≤ 2 ‖x‖². Rows
    of equal numbers are exact. Good if the numbers have a common offset; bad for sparse rows, because zero is not a level.
    A message is k bits per coordinate, l and Δ. (The "k-level quantization" of the paper.)

    Args:
        bits: k from 1 to 8.
        bucket: how many coordinates share their extremes, a multiple of 8; None for the whole message.

    >>> from gossip import rng
    >>> StochasticRounding(bits=2)(torch.tensor([[5.0, 6.0, 7.0, 8.0]]), rng.key(0, "doc", torch.arange(1))).dense()
    tensor([[5.0000, 6.0000, 7.0000, 8.0000]])
    """

    bits: int = 8
    bucket: int | None = None

    def __post_init__(self) -> None:
        if self.bits not in range(1, 9):
            raise ValueError(f"bits must be an integer from 1 to 8, got {self.bits!r}")
        check_bucket(self.bucket)

    def __call__(self, x: Tensor, key: Tensor | None = None) -> Codes:
        """Compress each row of x (m, d); `key` (m,) is required."""
        x = checked_rows(x)
        key = checked_key(key, x, "StochasticRounding")
        d = x.shape[1]
        bucket = None if self.bucket is None or self.bucket >= d else self.bucket
        dtype = working_dtype(x.dtype)
        count = 2 ** int(self.bits)  # 2^k
        form = Form(d, count, 0, bucket=bucket, dtype=x.dtype)
        spacing = (1 + 4 * torch.finfo(dtype).eps) / (count - 1)  # 1 / (2^k − 1), with a margin for rounding errors
        x, extremes, exponent = in_range(x, partial(_extremes, bucket=bucket))
        high = extremes[:, : buckets(d, bucket)]  # h
        low = -extremes[:, buckets(d, bucket) :]  # l
        unit = ((high - low) * spacing).to(dtype)  # Δ = (h − l) / (2^k − 1)
        low = low.to(dtype)
        packed = random_codes(x, key, form, unit, low)  # ⌊(x − l) / Δ + u⌋
        # decoded as l + Δ · code
        payload = Codes(packed, scaled_back(unit, exponent), scaled_back(low, exponent), form)
        return refuse_overflow(payload, extremes, exponent)

    @property
    def gamma(self) -> float:
        """The default consensus step size γ, for 4 bits or more. A ring of 25 is stable up to 1.3 (Gaussian, d = 2,000)."""
        if self.bits < 4:
            raise AttributeError(f"StochasticRounding with {self.bits} bits is not a contraction in general")
        return 0.7

    unbiased = True

    def shortened(self, d: int, size: int) -> Shortened:
        """Return a quantiser whose relative error on Gaussian vectors of length `size` equals this one's at length d.

        The maximum and the minimum are each modelled as the extreme of d/2 values.
        """
        half = max(1, min(d, self.bucket or d) // 2)
        return Shortened.of_linf((2**self.bits - 1) / 2, half, size, phase=0.5)

    def surrogate(self, d: int) -> Surrogate:
        """Return the stand-in that `gossip.probe` runs: a quantiser with the same relative error on short vectors."""
        return of_quantiser(self, d)

    def omega(self, d: int) -> float:
        """ω = d / (2 (2^k − 1)²), d at most the bucket; 0 for d = 1."""
        d = min(d, self.bucket or d)
        return d / (2 * (2**self.bits - 1) ** 2) if d > 1 else 0.0

    def delta(self, d: int) -> float:
        """δ = 1 − ω, which may be negative."""
        return 1 - self.omega(d)


def _extremes(x: Tensor, bucket: int | None) -> Tensor:
    """Return the maximum of each bucket, followed by the negated minimum of each bucket, as (m, 2 · buckets)."""
    m, d = x.shape
    count = buckets(d, bucket)
    extremes = torch.full((m, 2 * count), -torch.inf if d else 0.0, dtype=widest(x.device), device=x.device)
    for tile in tiles(m, d, bucket, device=x.device):
        part = tile.part_of(x)
        for extreme, side in ((part.amax(-1), 0), (-part.amin(-1), count)):
            into = extremes[tile.rows, side + tile.first : side + tile.last]
            torch.maximum(into, widen(extreme).view(into.shape), out=into)
    return extremes
