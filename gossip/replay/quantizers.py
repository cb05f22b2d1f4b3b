"""The quantizers in torch's operators alone. A recording gets these in place of the ones that pack their codes into bytes."""

import inspect
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from gossip import rng
from gossip.compress import qsgd
from gossip.compress.coding.pack import code_bytes
from gossip.compress.sign import Sign
from gossip.network.payload import Payload, refuse_in
from gossip.replay.limits import Declined


@dataclass(frozen=True)
class Decoded(Payload):
    """A message as its decoded rows `x`, and the `size` in bytes that a row takes in an ordinary round."""

    x: Tensor
    size: int

    def parts(self) -> tuple[Tensor, ...]:
        return (self.x.new_empty(len(self.x), self.size, dtype=torch.uint8),)

    def like(self, parts: tuple[Tensor, ...]) -> Payload:
        raise Declined("the algorithm passes on the codes of a quantized message")

    def dense(self) -> Tensor:
        return self.x.clone()


def _sign(self: Sign, x: Tensor, key: Tensor | None = None) -> Decoded:
    scale, size = _measure_buckets(x, self.bucket, lambda part: part.abs().mean(1, keepdim=True))
    return Decoded(torch.where(x >= 0, scale, -scale), code_bytes(2, x.shape[1]) + size)


def _quantised(
    x: Tensor, key: Tensor, levels: int, p: float, bucket: int | None = None, shrink: float = 1.0
) -> Decoded:
    d = x.shape[1]
    levels = int(levels)
    precision = torch.finfo(x.dtype)
    spacing = (1 + 4 * precision.eps) / levels
    unit, size = _measure_buckets(x, bucket, lambda part: torch.linalg.vector_norm(part, p, 1, keepdim=True) * spacing)
    shifted = x * unit.reciprocal().masked_fill_(unit < precision.tiny, 0) + (levels + 0.5)
    codes = shifted.add_(_dither(key, d), alpha=2.0**-16).floor_()
    base = 2 * levels + 1 if levels > 1 or (bucket or d) >= d else 4
    return Decoded((codes - levels) * (unit / shrink), code_bytes(base, d) + size)


def _quantise_wide(x: Tensor, key: Tensor, levels: int, p: float, bucket: int | None, shrink: float) -> Decoded:
    d = x.shape[1]
    unit, size = _measure_buckets(x, bucket, lambda part: torch.linalg.vector_norm(part, p, 1, keepdim=True) / levels)
    scaled = x / unit.masked_fill(unit == 0, torch.inf)
    below = scaled.floor()
    carry = (scaled - below + 0.5).add_(_dither(key, d), alpha=2.0**-16).floor_()
    width = (2 * levels).bit_length()
    return Decoded((below + carry).clamp_(-levels, levels) * (unit / shrink), -(-width * d // 8) + size)


def _measure_buckets(y: Tensor, bucket: int | None, measure: Callable[[Tensor], Tensor]) -> tuple[Tensor, int]:
    """Return the scale of each element's bucket, (m, d) or (m, 1), and the bytes that a row's scales take."""
    d = y.shape[1]
    if bucket is None or bucket >= d:
        scale = measure(y)
        refuse_in(scale)
        return scale, y.itemsize
    scales = torch.cat([measure(part) for part in y.split(int(bucket), 1)], 1)
    refuse_in(scales)
    return scales.index_select(1, torch.arange(d) // bucket), scales.shape[1] * y.itemsize


def _dither(key: Tensor, d: int) -> Tensor:
    """Return the first d numbers of `rng.Bits` for the keys (m,).

    >>> keys = rng.key(0, "doc", torch.arange(2))
    >>> torch.equal(_dither(keys, 7), rng.Bits(keys, 7)(slice(0, 2), 0, 7))
    True
    """
    return rng._stream(key, -(-d // 4)).bitwise_or_(rng._ODD).view(torch.int16)[:, :d]


SUBSTITUTES: dict[Callable[..., Any], Callable[..., Any]] = {
    inspect.unwrap(Sign.__call__): _sign,
    inspect.unwrap(qsgd.quantised): _quantised,
    inspect.unwrap(qsgd._quantise_wide): _quantise_wide,
}
