"""Warm-up of the sparsity: the first messages keep more values (Lin et al. 2018, Deep Gradient Compression, arXiv 1712.01887)."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor

from gossip.compress._hints import CompressorHints
from gossip.compress.compressor import compress, memory_of
from gossip.compress.surrogate import Surrogate, surrogate_of
from gossip.compress.topk import TopK
from gossip.network.payload import Payload
from gossip.state.tree import MessageCount
from graphs.numbers import NUMBER


@dataclass(frozen=True)
class WarmUp(CompressorHints):
    """A sparsifier that sends more coordinates at the start of training.

    The sparsifier's ratio in message t is ratio · factor^max(0, stages − ⌊t / rounds⌋), at most 1.

    4 stages and a factor of 4 give the paper's 25 %, 6.25 %, 1.6 % and 0.4 %, then 0.1 %. The size of a message depends on its
    stage. The compressor counts its messages in the algorithm's state, so checkpoints include the count. δ, ω and γ are those
    after the warm-up.

    Args:
        compressor: a sparsifier, whose `ratio` is the one after the warm-up.
        stages: number of stages.
        rounds: messages per stage.
        factor: the ratio falls by this factor after each stage.

    >>> warm = WarmUp(TopK(0.001), stages=4, rounds=1)
    >>> [round(warm.ratio(t), 4) for t in range(6)]
    [0.256, 0.064, 0.016, 0.004, 0.001, 0.001]
    """

    compressor: Any = TopK()
    stages: int = 4
    rounds: int = 100
    factor: float = 4.0

    def __post_init__(self) -> None:
        if not isinstance(getattr(self.compressor, "ratio", None), NUMBER):
            raise ValueError(
                "compressor must have a `ratio` to warm up, as TopK, RandK, BlockTopK and Threshold do, got "
                f"{type(self.compressor).__name__}"
            )
        if self.stages < 0 or self.rounds < 1 or not 1 < self.factor < math.inf:
            raise ValueError(
                "WarmUp needs stages >= 0, rounds >= 1 and a finite factor > 1, got "
                f"stages={self.stages}, rounds={self.rounds}, factor={self.factor:g}"
            )

    def ratio(self, message: int) -> float:
        """Return the fraction of coordinates that is kept in the message with this index, counted from 0."""
        return min(1.0, self.compressor.ratio * self.factor ** max(0, self.stages - message // self.rounds))

    def memory(self, x: Tensor) -> MessageCount:
        """Return the initial memory: a message counter at 0, and the memory of the sparsifier."""
        return MessageCount(torch.zeros((len(x), 1), dtype=torch.int64, device=x.device), memory_of(self.compressor, x))

    def __call__(self, x: Tensor, key: Tensor | None = None, memory: Any = None) -> Payload:
        """Compress each row of (m, d). Without memory, the ratio is that after the warm-up."""
        if memory is None:
            return self.compressor(x, key)
        count, inner = memory
        message = int(count.max()) if len(count) else 0  # the counters differ only in asynchronous runs
        payload = compress(replace(self.compressor, ratio=self.ratio(message)), x, key, inner)
        count.add_(1)
        return payload

    counts = True

    @property
    def gamma(self) -> float:
        """The sparsifier's default consensus step size γ, which is also stable during the warm-up."""
        return self.compressor.gamma

    def surrogate(self, d: int) -> Surrogate:
        """Return the sparsifier's stand-in for `gossip.probe`."""
        return surrogate_of(self.compressor, d)

    def omega(self, d: int) -> float:
        """Return the variance bound ω after the warm-up. The sparsifier must be unbiased."""
        return self.compressor.omega(d)

    def delta(self, d: int) -> float:
        """Return the contraction constant δ after the warm-up, which is the smallest of all stages."""
        return self.compressor.delta(d)
