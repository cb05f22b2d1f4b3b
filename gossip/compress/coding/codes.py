"""The payload of quantisers, packed codes and a scale per row or bucket, and the random rounding to codes."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from gossip import rng
from gossip.compress.coding.index import pack_bits
from gossip.compress.coding.measure import one_norms, safe_limit, working_dtype
from gossip.compress.coding.pack import Packer, code_bytes
from gossip.compress.coding.tiles import (
    Buffers,
    Tile,
    Tiled,
    as_array,
    cached,
    empty_rows,
    is_long,
    tile_shape,
    tiles,
)
from gossip.network.payload import Payload


class Form(NamedTuple):
    """The format on which sender and receiver agree: value = low + scale · (step · code − zero), codes below `base`."""

    d: int
    base: int
    zero: int
    step: int = 1
    bucket: int | None = None
    dtype: torch.dtype = torch.float32
    cyclic: bool = False  # codes are taken modulo `base`, a power of two


@dataclass(frozen=True)
class Codes(Tiled, Payload):
    """`packed` (m, bytes), `scale` (m, buckets) and, if the format has one, `low` (m, buckets)."""

    packed: Tensor
    scale: Tensor
    low: Tensor | None
    form: Form

    def parts(self) -> tuple[Tensor, ...]:
        return (self.packed, self.scale) if self.low is None else (self.packed, self.scale, self.low)

    def like(self, parts: tuple[Tensor, ...]) -> Codes:
        return Codes(parts[0], parts[1], parts[2] if len(parts) > 2 else None, self.form)

    def codes(self) -> Tensor:
        """(m, d): the codes themselves, uint8."""
        m, d = self.rows, self.d
        return Packer(m, d, self.form.base, self.device).read(self.packed, 0, d, d)

    @property
    def rows(self) -> int:
        return len(self.packed)

    @property
    def d(self) -> int:
        return self.form.d

    @property
    def bucket(self) -> int | None:
        return self.form.bucket

    @property
    def dtype(self) -> torch.dtype:
        return self.form.dtype

    @property
    def device(self) -> torch.device:
        return self.packed.device

    @cached_property
    def single(self) -> float | None:
        """The scale, if there is only one and the host can read it without waiting for an accelerator."""
        return float(self.scale) if self.low is None and self.scale.numel() == 1 and self.scale.is_cpu else None

    def reader(self, columns: int) -> Callable[[Tile], tuple[Tensor, float]]:
        m, form, single = self.rows, self.form, self.single
        dtype = working_dtype(form.dtype)
        packer = cached(Packer, m, columns, form.base, self.device, form.zero, form.step, dtype)
        buffers = cached(Buffers, m * columns, self.device, dtype)

        def read(tile: Tile) -> tuple[Tensor, float]:
            count, buckets = tile.stop - tile.start, tile.last - tile.first
            values = packer.read(self.packed, tile.start, count, form.d)
            if values.dtype != dtype:
                values = buffers(m, count)[0].copy_(values)
            if single is not None:
                return values, single
            split = values.unflatten(1, (buckets, -1)) if buckets > 1 else values
            split.mul_(tile.scales_of(self.scale))
            if self.low is not None:
                split.add_(tile.scales_of(self.low))
            return values, 1.0

        return read


def sign_bits(x: Tensor, count: Tensor | None = None, total: Tensor | None = None) -> Tensor:
    """(m, d) to (m, ⌈d/8⌉) bytes, a bit 1 for x ≥ 0. Adds the number of ones to `count` (m,), and ‖x‖₁ to `total` (m, 1)."""
    m, d = x.shape
    dtype, size, cpu = working_dtype(x.dtype), math.prod(tile_shape(x)), x.device.type == "cpu"
    flags = cached(np.empty, size if cpu else 0, bool)
    packed = empty_rows(m, code_bytes(2, d), torch.uint8, x.device)
    data = as_array(packed)
    for tile in tiles(m, d, device=x.device):
        part = tile.part_of(x)
        if x.dtype != dtype:
            part = cached(Buffers, size, x.device, dtype)(*part.shape)[0].copy_(part)
        region = tile.rows, slice(tile.start // 8, -(-tile.stop // 8))
        if cpu:  # ten times as fast as torch
            positive = np.greater_equal(part.numpy(), 0, out=flags[: part.numel()].reshape(part.shape))
            data[region] = np.packbits(positive, axis=1, bitorder="little")
        else:
            positive = part >= 0
            data[region] = pack_bits(positive)
        if count is not None:
            as_array(count)[tile.rows] += positive.sum(1)
        if total is not None:  # now, as the tile is in the cache
            as_array(total)[tile.rows] += one_norms(part, tile.start if is_long(d, x.device) else None)
    return packed


def random_codes(x: Tensor, key: Tensor, form: Form, scale: Tensor, low: Tensor | None = None) -> Tensor:
    """Packed codes ⌊(x − low) / scale + zero + u⌋, u uniform in (0, 1): E (code − zero) = (x − low) / scale.

    u is an odd multiple of 2^−16, one of 2^15 values that are symmetric about ½. So the mean of a code is off by at most 2^−16,
    far less than the rounding itself, whose standard deviation is up to ½. Whole numbers stay exact. A scale of 0 gives `zero`.
    """
    m, d = x.shape
    dtype, (rows, columns) = working_dtype(x.dtype), tile_shape(x)
    dither, packer = rng.Bits(key, columns, rows, x.device), cached(Packer, rows, columns, form.base, x.device)
    buffers = cached(Buffers, rows * columns, x.device, dtype, dtype)
    packed = empty_rows(m, code_bytes(form.base, d), torch.uint8, x.device)
    inverse = scale.reciprocal().masked_fill_(scale * safe_limit(x.dtype) < 1, 0)
    factors = inverse.tolist() if is_long(d, x.device) and low is None and x.dtype == dtype else None
    offset = torch.full((), form.zero + 0.5, dtype=dtype, device=x.device)
    for tile in tiles(m, d, form.bucket, device=x.device):
        part, count, buckets = tile.part_of(x), tile.stop - tile.start, tile.last - tile.first
        (y, u) = buffers(len(part), count)
        z = y.unflatten(1, (buckets, -1)) if buckets > 1 else y
        if low is not None:
            torch.sub(part, tile.scales_of(low), out=z)
            z.mul_(tile.scales_of(inverse)).add_(offset)
        elif factors and buckets == 1:
            torch.add(offset, part, alpha=factors[tile.rows.start][tile.first], out=z)
        elif x.dtype == dtype:
            torch.mul(part, tile.scales_of(inverse), out=z).add_(offset)
        else:
            z.copy_(part).mul_(tile.scales_of(inverse)).add_(offset)
        if form.cyclic:
            # the remainder, which is exact for powers of two
            y.sub_(torch.mul(y, 1 / form.base, out=u).floor_(), alpha=form.base)
        y.add_(u.copy_(dither(tile.rows, tile.start, count)), alpha=2.0**-16)
        codes = packer.buffer(len(part), count)
        if x.device.type == "cpu":  # twice as fast as torch from float to uint8
            np.copyto(codes.numpy(), y.numpy(), casting="unsafe")
        else:
            codes.copy_(y)
        if form.cyclic:
            codes.bitwise_and_(form.base - 1)
        packer.pack(tile.rows_of(packed), tile.start, count, d)
    return packed


def checked_key(key: Tensor | None, x: Tensor, name: str) -> Tensor:
    """The keys, one per row of x; `ValueError` without them, as a random compressor needs them."""
    if not isinstance(key, Tensor) or key.shape != x.shape[:1] or key.dtype != torch.int64:
        tensor = isinstance(key, Tensor)
        description = f"{tuple(key.shape)} keys for {len(x)} rows, {key.dtype}" if tensor else repr(key)
        raise ValueError(
            f"{name} draws at random, but got key={description}. It takes one int64 key per row. Pass gossip.rng.key(seed, …)."
        )
    return key
