"""Composition: a sparsifier, then a quantiser on the values that it kept (Basu et al. 2019, arXiv 1906.02367)."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any

from torch import Tensor

from gossip import rng
from gossip.compress._hints import CompressorHints
from gossip.compress.compressor import Indexed, compress, memory_of, unbiased
from gossip.compress.randk import Keyed
from gossip.compress.sign import Sign
from gossip.compress.surrogate import ROUNDS, Surrogate, of_sparsifier
from gossip.compress.topk import TopK
from gossip.network.payload import Payload


@dataclass(frozen=True)
class Compose(CompressorHints):
    """Sparsification followed by quantization of the kept values.

    C(x) = S(x) with its k values v replaced by Q(v).

    S is the sparsifier and Q the quantiser. What S drops is orthogonal to what it keeps, so two contractions give
    δ = δ_S(d) · δ_Q(k). An unbiased Q counts as δ_Q = 1 − ω. If ω > 1, the error is at most ω ‖x‖². If both are unbiased, so is
    C, with 1 + ω = (1 + ω_S(d)) (1 + ω_Q(k)). A message is the message of Q for k values, and the indices of S.

    Args:
        sparsifier: a compressor that sends a fixed number of values unchanged: TopK, RandK or BlockTopK.
        quantiser: any compressor. It gets rows of k values.

    >>> import torch
    >>> q = Compose(TopK(0.5), Sign())(torch.tensor([[-9.0, 1.0, 2.0, -7.0]]))
    >>> q.dense(), q.bits                    # a byte of signs, a scale, a byte of indices
    (tensor([[-8.,  0.,  0., -8.]]), 48)
    """

    sparsifier: Any = TopK()
    quantiser: Any = Sign()

    def __post_init__(self) -> None:
        if not hasattr(self.sparsifier, "kept"):
            raise ValueError(
                "sparsifier must keep a fixed number of unquantized values, as TopK, RandK and BlockTopK do, got "
                f"{type(self.sparsifier).__name__}"
            )

    def memory(self, x: Tensor) -> Any:
        """Return the initial memory of the quantiser, or None if it needs none."""
        return memory_of(self.quantiser, x.new_zeros(len(x), self.sparsifier.kept(x.shape[1])))

    def __call__(self, x: Tensor, key: Tensor | None = None, memory: Any = None) -> Composed:
        """Compress each row of (m, d); `key` (m,) is required if either part is random."""
        kept = self.sparsifier(x, key)  # S(x), with the values v
        # Q(v)
        values = compress(self.quantiser, kept.values, None if key is None else rng.key(0, "compose", key), memory)
        return Composed(values, kept)

    @property
    def gamma(self) -> float:
        """The default consensus step size γ: the product of the sparsifier's and the quantiser's."""
        return self.sparsifier.gamma * self.quantiser.gamma

    def surrogate(self, d: int) -> Surrogate:
        """Return the stand-in that `gossip.probe` runs. Its quantiser is adapted, as the error depends on the row length."""
        result = of_sparsifier(self, d, self.sparsifier.kept)
        if hasattr(self.quantiser, "shortened"):
            quantiser = self.quantiser.shortened(self.sparsifier.kept(d), self.sparsifier.kept(result.size))
            result = result._replace(compressor=replace(self, quantiser=quantiser))
        return result._replace(short=ROUNDS // 4)

    def omega(self, d: int) -> float:
        """Return the variance bound ω of the composition. Both compressors must be unbiased."""
        return (1 + self.sparsifier.omega(d)) * (1 + self.quantiser.omega(self.sparsifier.kept(d))) - 1

    def delta(self, d: int) -> float:
        """Return δ_S(d) · δ_Q(k), or δ_Q(k) alone if it is negative, or 1 − ω if the sparsifier is unbiased."""
        if unbiased(self.sparsifier):
            return 1 - self.omega(d)
        quantiser_delta = self.quantiser.delta(self.sparsifier.kept(d))
        return self.sparsifier.delta(d) * quantiser_delta if quantiser_delta > 0 else quantiser_delta


@dataclass(frozen=True)
class Composed(Indexed, Payload):
    """The payload of `Compose`: the quantized `values`, and the sparsifier's payload `kept`, whose own values are not sent."""

    values: Payload
    kept: Payload

    def parts(self) -> tuple[Tensor, ...]:
        return *self.kept.parts()[1:], *self.values.parts()

    @property
    def used(self) -> Tensor | None:
        return self.values.used

    def like(self, parts: tuple[Tensor, ...]) -> Composed:
        count = len(self.kept.parts()) - 1
        values = self.kept.parts()[0]
        return Composed(
            self.values.like(parts[count:]),
            self.kept.like((values.new_empty((len(parts[-1]), *values.shape[1:])), *parts[:count])),
        )

    def indexed(self) -> Payload:
        """Return the sparsifier's payload, with the values that the receiver decodes from the quantiser's payload."""
        values = self.values.dense()
        parts = self.kept.parts()
        values = values.view(len(values), *parts[0].shape[1:])
        if isinstance(self.kept, Keyed):  # drawing its indices again would read the keys from the device
            return replace(self.kept, values=values)
        return self.kept.like((values, *parts[1:]))
