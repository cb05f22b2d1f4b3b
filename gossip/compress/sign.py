"""Sign with L1 scale: one bit per coordinate (Bernstein et al. 2018, arXiv 1802.04434; scaled as by Karimireddy et al. 2019)."""

from dataclasses import dataclass

import torch
from torch import Tensor

from gossip.compress.coding.codes import Codes, Form, sign_bits
from gossip.compress.coding.measure import in_range, scaled_back, working_dtype
from gossip.compress.compressor import checked_rows
from gossip.devices import widest


@dataclass(frozen=True)
class Sign:
    """C(x) = (‖x‖₁ / d) · sign(x), with sign(0) = +1.

    A contraction: ‖C(x) − x‖² = (1 − ‖x‖₁² / (d ‖x‖₂²)) ‖x‖², so δ ≥ 1/d, and 2/π for Gaussian rows. A message is
    ⌈d/8⌉ bytes of signs and one scale. (The scale is from arXiv 1901.09847.)

    >>> Sign()(torch.tensor([[-1.0, 0.0, 2.0]])).dense()
    tensor([[-1.,  1.,  1.]])
    """

    def __call__(self, x: Tensor, key: Tensor | None = None) -> Codes:
        """Compress each row of (m, d)."""
        x = checked_rows(x)
        d, packed = x.shape[1], []

        def measure(y: Tensor) -> Tensor:
            total = torch.zeros(len(y), 1, dtype=widest(y.device), device=y.device)
            packed[:] = [sign_bits(y, total=total)]
            return total

        x, norm, exponent = in_range(x, measure)
        scale = (norm / max(1, d)).to(working_dtype(x.dtype))
        return Codes(packed[0], scaled_back(scale, exponent), None, Form(d, 2, 1, 2, dtype=x.dtype))

    gamma = 0.5

    def delta(self, d: int) -> float:
        """δ = 1/d, attained by a row with one non-zero number."""
        return 1 / d
