"""No compression: the rows are sent unchanged, δ = 1."""

from __future__ import annotations

from dataclasses import dataclass

from torch import Tensor

from gossip.compress._hints import CompressorHints
from gossip.compress.compressor import checked_rows
from gossip.network.payload import Dense


@dataclass(frozen=True)
class Identity(CompressorHints):
    """No compression: C(x) = x.

    >>> import torch
    >>> Identity()(torch.ones(1, 5)).bits
    160
    """

    def __call__(self, x: Tensor, key: Tensor | None = None) -> Dense:
        """Return a payload with a copy of the rows."""
        return Dense(checked_rows(x).clone())

    gamma = 1.0
    unbiased = True
    lossless = True

    def omega(self, d: int) -> float:
        """ω = 0."""
        return 0.0

    def delta(self, d: int) -> float:
        """δ = 1."""
        return 1.0
