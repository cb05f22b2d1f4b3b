"""Natural compression: sign and exponent are sent, the mantissa is rounded at random (Horváth et al. 2019, arXiv 1905.10988)."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass

import torch
from torch import Tensor

from gossip import rng
from gossip.compress._hints import CompressorHints
from gossip.compress.coding.codes import checked_key
from gossip.compress.coding.measure import norms, working_dtype
from gossip.compress.coding.pack import Packer, code_bytes
from gossip.compress.coding.screening import is_screened
from gossip.compress.coding.tiles import (
    Buffers,
    Tile,
    Tiled,
    cached,
    empty_rows,
    tile_shape,
    tiles,
)
from gossip.compress.compressor import checked_rows
from gossip.network.payload import Payload, refuse_non_finite

_MANTISSA = {torch.float32: 23, torch.float64: 52}


@dataclass(frozen=True)
class Natural(CompressorHints):
    """Natural compression: unbiased rounding to a power of two.

    C(x) = sign(x) 2^⌊log₂|x|⌋, or twice that with probability |x| / 2^⌊log₂|x|⌋ − 1.

    Unbiased with ω = 1/8, attained by |x| = 4/3 · 2^k, and therefore also a contraction with δ = 7/8. A message is 9 bits per
    coordinate (12 in float64). There is no norm, so coordinates do not affect each other. Denormal numbers become 0 or the
    smallest normal number, which is unbiased, too, but not within ω. The probability is exact to 2^−16.

    >>> from gossip import rng
    >>> q = Natural()(torch.tensor([[1.5, -4.0, 0.0]]), rng.key(0, "doc", torch.arange(1)))
    >>> float(q.dense()[0, 0]) in (1.0, 2.0), q.dense()[0, 1:].tolist()
    (True, [-4.0, 0.0])
    >>> Natural()(torch.ones(1, 8000), rng.key(0, "doc", torch.arange(1))).bits
    72000
    """

    def __call__(self, x: Tensor, key: Tensor | None = None) -> Exponents:
        """Compress each row of (m, d); `key` (m,) is required."""
        x = checked_rows(x)
        key = checked_key(key, x, "Natural")
        m, d = x.shape
        dtype = working_dtype(x.dtype)
        if not is_screened():
            _refuse_large(x)
        mantissa = _MANTISSA[dtype]
        integer = torch.int32 if dtype == torch.float32 else torch.int64
        base = 2 ** (8 * integer.itemsize - mantissa)  # a code is the sign and the exponent
        rows, columns = tile_shape(x)
        bits = rng.Bits(key, columns, rows, x.device)
        packer = cached(Packer, rows, columns, base, x.device)
        packed = empty_rows(m, code_bytes(base, d), torch.uint8, x.device)
        buffers = cached(Buffers, rows * columns, x.device, integer, integer)
        for tile in tiles(m, d, device=x.device):
            part = tile.part_of(x)
            count = tile.stop - tile.start
            float_bits, noise = buffers(*part.shape)
            float_bits.view(dtype).copy_(part)
            # The mantissa is the fraction |x| / 2^⌊log₂|x|⌋ − 1. The noise is a uniform fraction in its highest 16 bits.
            noise.copy_(bits(tile.rows, tile.start, count)).bitwise_and_(0xFFFF).bitwise_left_shift_(mantissa - 16)
            float_bits.add_(noise)  # carries into the exponent with the probability that the mantissa gives
            # Dropping the mantissa leaves sign(x) 2^⌊log₂|x|⌋, or twice that after a carry.
            packer.buffer(len(part), count).copy_(float_bits.bitwise_right_shift_(mantissa))
            packer.pack(tile.rows_of(packed), tile.start, count, d)
        return Exponents(packed, d, x.dtype)

    gamma = 0.9  # on Gaussian rows a ring of 25 is stable up to 1.3

    unbiased = True

    def omega(self, d: int) -> float:
        """ω = 1/8."""
        return 1 / 8

    def delta(self, d: int) -> float:
        """δ = 7/8."""
        return 7 / 8


def _refuse_large(x: Tensor) -> None:
    """Raise an error if a row is not finite, or if rounding up to a power of two could make it infinite."""
    peak = norms(x, math.inf)[:, 0]
    limit = 2.0 ** (math.frexp(torch.finfo(x.dtype).max)[1] - 1)
    if not (peak <= limit).all():
        refuse_non_finite(peak.isfinite())
        raise ValueError(
            f"Cannot compress a value of magnitude {float(peak.max()):.3g}: above {limit:.3g} it would be rounded to infinity. "
            "Scale the input down."
        )


@dataclass(frozen=True)
class Exponents(Tiled, Payload):
    """The payload of `Natural`: the sign and exponent of each coordinate, which are its highest 9 bits (12 in float64)."""

    packed: Tensor
    d: int
    dtype: torch.dtype

    bucket = None

    def parts(self) -> tuple[Tensor, ...]:
        return (self.packed,)

    def like(self, parts: tuple[Tensor, ...]) -> Exponents:
        return Exponents(parts[0], self.d, self.dtype)

    @property
    def rows(self) -> int:
        return len(self.packed)

    @property
    def device(self) -> torch.device:
        return self.packed.device

    def reader(self, columns: int) -> Callable[[Tile], tuple[Tensor, float]]:
        dtype = working_dtype(self.dtype)
        m = self.rows
        integer = torch.int32 if dtype == torch.float32 else torch.int64
        packer = cached(Packer, m, columns, 2 ** (8 * integer.itemsize - _MANTISSA[dtype]), self.device)
        buffers = cached(Buffers, m * columns, self.device, integer)

        def read(tile: Tile) -> tuple[Tensor, float]:
            count = tile.stop - tile.start
            (float_bits,) = buffers(m, count)
            float_bits.copy_(packer.read(self.packed, tile.start, count, self.d)).bitwise_left_shift_(_MANTISSA[dtype])
            return float_bits.view(dtype), 1.0

        return read
