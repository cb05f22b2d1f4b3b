"""Block quantiser: each coordinate rounded to the nearest of 2^b even levels, with a scale per bucket (levels of Max 1960)."""

import math
from dataclasses import dataclass

from torch import Tensor

from gossip.compress.coding.blocks import Blocks, round_blocks
from gossip.compress.coding.tiles import check_bucket
from gossip.compress.compressor import checked_rows
from graphs.numbers import WHOLE

# the distance of levels with the least squared error on Gaussian numbers, in units of their mean magnitude
_WIDTHS = {2: 1.248, 3: 0.7345, 4: 0.4201}


@dataclass(frozen=True)
class NearestRounding:
    """C(x) is the nearest of the 2^b levels ±Δ/2, ±3Δ/2, …, where Δ = c · mean |x| in each bucket. Nothing is random.

    c is 1.25, 0.73 or 0.42 for 2, 3 or 4 bits, which is best for Gaussian numbers (Max 1960, "Quantizing for minimum
    distortion"). Of those it loses 12 %, 3.7 % or 1.2 % of ‖x‖², where `Sign`, the same rule for one bit, loses 36 %. A
    contraction, see `delta`. A message is b bits per coordinate and one scale per bucket.

    Args:
        bits: b: 2, 3 or 4.
        bucket: how many neighbouring coordinates share a scale, a multiple of 8; None for the whole message.

    >>> import torch
    >>> q = NearestRounding(bits=2)(torch.tensor([[-2.0, -0.5, 0.1, 1.4]]))
    >>> q.dense(), q.bits                    # a byte of levels and a scale
    (tensor([[-1.8720, -0.6240,  0.6240,  1.8720]]), 40)
    """

    bits: int = 2
    bucket: int | None = 256

    def __post_init__(self) -> None:
        if not isinstance(self.bits, WHOLE) or self.bits not in _WIDTHS:
            raise ValueError(
                f"bits={self.bits!r} is not 2, 3 or 4. For one bit use Sign(bucket=256), and for more than four LInf or "
                "StochasticRounding."
            )
        check_bucket(self.bucket)

    def __call__(self, x: Tensor, key: Tensor | None = None) -> Blocks:
        """Compress each row of (m, d)."""
        return round_blocks(checked_rows(x), int(self.bits), _WIDTHS[self.bits], self.bucket)

    gamma = 1.0

    def delta(self, d: int) -> float:
        """δ = (1 − e²) / d, d at most the bucket; e is the relative error of a number of the mean magnitude μ.

        Rounding x to q gains x² − (x − q)² = |q| (2 |x| − |q|), a maximum of linear functions of |x|. By Jensen's inequality a
        bucket gains at least d μ² (1 − e²), and ‖x‖² ≤ d² μ².
        """
        width = _WIDTHS[self.bits]
        error = 1 - (math.floor(1 / width) + 0.5) * width
        return (1 - error**2) / min(d, self.bucket or d)
