"""Rounding to the nearest of a few levels, with a scale for each bucket; in one pass over memory.

A pass over a tile evicts Python's code from the cache, which makes every call slow. So the views of all tiles are made at once.
"""

from __future__ import annotations

import operator
from collections.abc import Iterator
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from gossip.compress.coding.codes import Codes, Form
from gossip.compress.coding.measure import in_range, refuse_overflow, scaled_back, working_dtype
from gossip.compress.coding.pack import Packer, code_bytes
from gossip.compress.coding.tiles import (
    Buffers,
    as_array,
    buckets,
    cached,
    empty_rows,
    is_long,
    tile_height,
    tile_width,
)
from gossip.network.block import Block


class Stretch(NamedTuple):
    """`count` buckets of `size` numbers, from bucket `first` and column `start` on; a tile has `step` of them."""

    start: int
    first: int
    count: int
    size: int
    step: int

    def starts(self) -> range:
        """The first column of each tile."""
        return range(self.start, self.start + self.count * self.size, self.step * self.size)

    def parts_of(self, x: Tensor) -> tuple[Tensor, ...]:
        """The tiles of rows (r, d), as views (r, buckets, size)."""
        columns = x.narrow(1, self.start, self.count * self.size)
        return columns.view(x.shape[0], self.count, self.size).split(self.step, 1)

    def scales_of(self, scale: Tensor) -> tuple[Tensor, ...]:
        """The tiles of a number per bucket (r, buckets), as views (r, buckets, 1)."""
        return scale.narrow(1, self.first, self.count).unsqueeze(2).split(self.step, 1)


def stretches(d: int, bucket: int | None, columns: int) -> list[Stretch]:
    """The full buckets of a row, then a shorter last one. A tile has at most `columns` columns, or a single bucket.

    >>> [tuple(stretch) for stretch in stretches(1000, 256, 600)]
    [(0, 0, 3, 256, 2), (768, 3, 1, 232, 1)]
    """
    size = max(1, min(d, bucket or d))
    count, rest = divmod(d, size)
    both = Stretch(0, 0, count, size, max(1, columns // size)), Stretch(d - rest, count, 1, rest, 1)
    return [stretch for stretch in both if stretch.count and stretch.size]


def round_blocks(x: Tensor, bucket: int | None, bits: int = 1, width: float = 2.0) -> Blocks:
    """Rows (m, d) rounded to the 2^bits levels ±Δ/2, ±3Δ/2, ….

    In a bucket of mean magnitude μ, Δ = min(`width` · ‖x‖₂² / ‖x‖₁, 2 μ). With one bit it is always 2 μ.
    """
    base = 2 ** operator.index(bits)  # also of NumPy's integers
    form, packed = Form(x.shape[1], base, base - 1, 2, bucket, x.dtype), []

    def measure(y: Tensor) -> Tensor:
        codes, spans = _encode(y, form, width)
        packed[:] = [codes]
        return spans

    _, scale, exponent = in_range(x, measure)
    for stretch in stretches(form.d, bucket, form.d):
        scale.narrow(1, stretch.first, stretch.count).div_(stretch.size if bits == 1 else 2 * stretch.size)
    payload = Blocks(packed[0], scaled_back(scale, exponent), None, form)
    return payload if bits == 1 else refuse_overflow(payload, scale * form.zero, exponent)


def _encode(x: Tensor, form: Form, width: float) -> tuple[Tensor, Tensor]:
    """The packed codes, and the `span` of each bucket (m, buckets), see `Rounder.round`."""
    (m, d), device = x.shape, x.device
    packed = empty_rows(m, code_bytes(form.base, d), torch.uint8, device)
    spans = torch.zeros(m, buckets(d, form.bucket), dtype=working_dtype(x.dtype), device=device)
    height = tile_height(m, d, device)
    with np.errstate(over="ignore", invalid="ignore"):  # `in_range` scales or refuses such rows afterwards
        for stretch in stretches(d, form.bucket, tile_width(m, d, device=device)) if m else ():
            for rows, own, out in zip(x.split(height), spans.split(height), packed.split(height)):
                data, rounder = as_array(out), None
                for start, part, span in zip(stretch.starts(), stretch.parts_of(rows), stretch.scales_of(own)):
                    if rounder is None or part.shape != rounder.shape:
                        rounder = cached(Rounder, part.shape, form.base, width, spans.dtype, device)
                    rounder.round(part, span)
                    rounder.packer.pack(data, start, rounder.codes.shape[1], d)
    return packed, spans


class Rounder:
    """Rounds tiles of one shape (r, buckets, size) to codes below `base`, in the buffer of its `packer`."""

    def __init__(self, shape: torch.Size, base: int, width: float, dtype: torch.dtype, device: torch.device) -> None:
        rows, count, size = self.shape = shape
        self.base, self.width, self.size, self.cpu = base, width, size, device.type == "cpu"
        self.packer = Packer(rows, count * size, base, device)
        self.y = torch.empty(shape, dtype=dtype, device=device)
        self.middle = torch.full((size,), base // 2, dtype=dtype, device=device)
        self.flat, self.codes = as_array(self.y.view(rows, -1)), as_array(self.packer.buffer(rows, count * size))
        self.long, self.tiny = is_long(size, device), torch.finfo(dtype).tiny

    def round(self, part: Tensor, span: Tensor) -> None:
        """Round a tile, and write Δ · size into `span` (r, buckets, 1); for signs, half of it: the 1-norm."""
        y = self.y
        if part.dtype != y.dtype:
            part = part.to(y.dtype)
        torch.abs(part, out=y)
        if self.long:  # where torch's sum would depend on the number of threads
            y.numpy().sum(2, keepdims=True, out=span.numpy())
        else:
            torch.sum(y, 2, keepdim=True, out=span)
        if self.base > 2:
            ratio = torch.linalg.vector_norm(y, dim=2, keepdim=True).div_(span.clamp(min=self.tiny))
            span.mul_(
                ratio.square_().mul_(self.width * self.size).clamp_(self.width, 2)
            )  # squares may have underflowed
            torch.addcdiv(self.middle, part, span.clamp(min=self.tiny), value=self.size, out=y)
            y.clamp_(0, self.base - 1)
        if not self.cpu:
            self.codes.copy_(self.flat if self.base > 2 else (part >= 0).flatten(1))
        elif self.base > 2:  # NumPy does these two several times as fast as torch
            np.copyto(self.codes, self.flat, casting="unsafe")
        else:
            np.greater_equal(part.numpy().reshape(self.codes.shape), 0, out=self.codes.view(np.bool_))


@dataclass(frozen=True)
class Blocks(Codes):
    """Codes without `low`, which are scaled and added in one operation."""

    def like(self, parts: tuple[Tensor, ...]) -> Blocks:
        return Blocks(parts[0], parts[1], None, self.form)

    def add_to(self, into: Tensor, scale: float = 1.0) -> None:
        for target, levels, scales in self._beside(into):
            target.addcmul_(levels, scales, value=scale)

    def add_into(self, into: Tensor, block: Block, scale: float = 1.0) -> None:
        if type(block) is not Block or block.shape != (1, 1) or into.device != self.device:
            super().add_into(into, block, scale)
            return
        for _, _, weight in block.entries:
            self.add_to(into, scale * weight)

    def _beside(self, into: Tensor) -> Iterator[tuple[Tensor, Tensor, Tensor]]:
        """For each tile of all rows: its part of `into`, its levels in a buffer that the next tile overwrites, and its scales."""
        m, form, device, dtype = self.rows, self.form, self.device, self.scale.dtype
        cut = stretches(form.d, form.bucket, tile_width(m, form.d, True, device))
        columns = max((stretch.step * stretch.size for stretch in cut), default=0)
        packer = cached(Packer, m, columns, form.base, device, form.zero, form.step, dtype)
        buffers = cached(Buffers, m * columns, device, dtype)
        data = as_array(self.packed)
        for stretch in cut if m else ():
            for start, target, scales in zip(stretch.starts(), stretch.parts_of(into), stretch.scales_of(self.scale)):
                shape = target.shape
                levels = packer.read(data, start, shape[1] * shape[2], form.d).view(shape)
                yield target, levels if levels.dtype == dtype else buffers(*shape)[0].copy_(levels), scales
