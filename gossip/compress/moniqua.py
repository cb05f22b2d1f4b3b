"""Moniqua: models modulo a constant, in few bits and without a memory of the neighbours (Lu and De Sa 2020, arXiv 2002.11787)."""

import math
from dataclasses import dataclass

import torch
from torch import Tensor

from gossip.compress._hints import CompressorHints
from gossip.compress.coding.codes import Codes, Form, checked_key, random_codes
from gossip.compress.coding.measure import norms, working_dtype
from gossip.compress.coding.screening import is_screened
from gossip.compress.compressor import checked_rows
from gossip.network.payload import refuse_non_finite


@dataclass(frozen=True)
class Moniqua(CompressorHints):
    """The modulo quantizer of Moniqua.

    q = ⌊2^k x / B + u⌋ mod 2^k, B = 2 θ / (1 − 2 δ), δ = 2^−k, u uniform in (0, 1); read as mod(B q / 2^k − y, B) + y.

    x is the sender's model, y the receiver's, and mod(a, B) lies in [−B/2, B/2). If every |x_c − y_c| < θ, the decoded value is
    unbiased, with an error below δ B. `near(payload, y)` decodes near y, so an offset that the models share does not matter.
    `dense()` decodes near 0, which is right if |x_c| < θ. If θ is too small, the values are wrong by multiples of B. This class
    does not notice that, but `MoniquaSGD` does.

    The quantizer is not a contraction, so do not use it in CHOCO-SGD. If all workers use the same key, they share the noise,
    which halves the consensus error. A message is k bits per coordinate and B / 2^k. The paper's grid has 2^k − 1 steps, so its δ
    is 1/(2^k − 1). The two ends of that grid are the same point modulo B, and only one of them is used here.

    Args:
        theta: θ > 0, larger than the difference of any two models in any coordinate.
        bits: k from 2 to 8.

    >>> from gossip import rng
    >>> x, y = torch.tensor([[100.3]], dtype=torch.float64), torch.tensor([[100.0]], dtype=torch.float64)
    >>> moniqua = Moniqua(theta=0.5, bits=8)
    >>> round(float(moniqua.near(moniqua(x, rng.key(0, "doc", torch.arange(1))), y)), 1)
    100.3
    """

    theta: float = 1.0
    bits: int = 8

    def __post_init__(self) -> None:
        if not 0 < self.theta < float("inf"):
            raise ValueError(
                f"theta must be positive and finite, got {self.theta!r}. It must exceed the difference between any two models "
                "in any coordinate."
            )
        if self.bits not in range(2, 9):
            raise ValueError(f"bits must be an integer from 2 to 8, got {self.bits!r}")

    @property
    def modulus(self) -> float:
        """B, the modulus."""
        return 2 * self.theta / (1 - 2.0 ** (1 - self.bits))

    def __call__(self, x: Tensor, key: Tensor | None = None) -> Codes:
        """Compress each row of (m, d); `key` (m,) is required."""
        x = checked_rows(x)
        key = checked_key(key, x, "Moniqua")
        if not is_screened():
            refuse_non_finite(norms(x, math.inf)[:, 0].isfinite())
        count = 2 ** int(self.bits)  # 2^k
        form = Form(x.shape[1], count, count // 2, dtype=x.dtype, cyclic=True)
        unit = torch.full((len(x), 1), self.modulus / count, dtype=working_dtype(x.dtype), device=x.device)  # B / 2^k
        # q = ⌊2^k x / B + u⌋ mod 2^k, stored with an offset of 2^k / 2
        return Codes(random_codes(x, key, form, unit), unit, None, form)

    @property
    def gamma(self) -> float:
        """Raise `ValueError`, because this quantizer is not a contraction, and so no γ is stable."""
        raise ValueError(
            f"compressor={self!r} is not a contraction, because it decodes differences beyond θ modulo 2θ. Use it with "
            "gossip.MoniquaSGD, or use a compressor that defines delta, such as gossip.LInf(8)."
        )

    def near(self, payload: Codes, y: Tensor) -> Tensor:
        """Decode the payload to the rows (m, d) that are nearest to the receivers' models y, of shape (m, d) or (1, d)."""
        # mod(B q / 2^k − y, B) + y, where mod(a, B) = remainder(a + B/2, B) − B/2
        return torch.remainder(payload.dense() - y + self.modulus / 2, self.modulus) - self.modulus / 2 + y
