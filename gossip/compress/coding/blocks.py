"""Rounding to the nearest of a few levels, with a scale for each bucket."""

from __future__ import annotations

import operator
from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from gossip.compress.coding.codes import Codes, Form
from gossip.compress.coding.measure import in_range, refuse_overflow, scaled_back, two_norms, working_dtype
from gossip.compress.coding.pack import Packer, code_bytes
from gossip.compress.coding.tiles import Buffers, Tile, buckets, cached, empty_rows, is_long, tile_height, tile_width


def round_blocks(x: Tensor, bucket: int | None, bits: int = 1, width: float = 2.0) -> Blocks:
    """Round the rows x (m, d) to the nearest of the 2^bits levels ±Δ/2, ±3Δ/2, ….

    In a bucket of mean magnitude μ, Δ = min(`width` · ‖x‖₂² / ‖x‖₁, 2 μ). With one bit it is always 2 μ.
    """
    base = 2 ** operator.index(bits)  # converts NumPy's integers to int
    form = Form(x.shape[1], base, base - 1, 2, bucket, x.dtype)
    packed = []

    def measure(y: Tensor) -> Tensor:
        codes, spans = _encode(y, form, width)
        packed[:] = [codes]
        return spans

    _, scale, exponent = in_range(x, measure)
    # Turn each bucket's span into the scale Δ/2 of the levels ±1, ±3, …. The last bucket may be shorter.
    size = max(1, min(form.d, bucket or form.d))
    full, rest = divmod(form.d, size)
    halves = 1 if bits == 1 else 2
    scale[:, :full].div_(halves * size)
    if rest:
        scale[:, full:].div_(halves * rest)
    payload = Blocks(packed[0], scaled_back(scale, exponent), None, form)
    if bits == 1:
        return payload
    return refuse_overflow(payload, scale * form.zero, exponent)


def _encode(x: Tensor, form: Form, width: float) -> tuple[Tensor, Tensor]:
    """Round x, and return the packed codes and the span (m, buckets) of each bucket, as `_round` defines it."""
    m, d = x.shape
    device = x.device
    dtype = working_dtype(x.dtype)
    packed = empty_rows(m, code_bytes(form.base, d), torch.uint8, device)
    spans = torch.zeros(m, buckets(d, form.bucket), dtype=dtype, device=device)
    with np.errstate(over="ignore", invalid="ignore"):  # `in_range` rescales or rejects such rows afterwards
        for tile in _whole_buckets(m, d, form.bucket, device):
            part = tile.part_of(x).to(dtype)
            count = tile.stop - tile.start
            packer = cached(Packer, len(part), count, form.base, device)
            _round(part, form.base, width, tile.scales_of(spans), packer.buffer(len(part), count).view(part.shape))
            packer.pack(tile.rows_of(packed), tile.start, count, d)
    return packed, spans


def _whole_buckets(m: int, d: int, bucket: int | None, device: torch.device) -> Iterator[Tile]:
    """Yield tiles that each consist of whole buckets of one size. A bucket that is larger than a tile is not cut.

    >>> [tuple(tile)[1:] for tile in _whole_buckets(1, 1000, 256, torch.device("cpu"))]
    [(0, 768, 0, 3), (768, 1000, 3, 4)]
    """
    size = max(1, min(d, bucket or d))
    height = max(1, tile_height(m, d, device))
    full = d // size
    step = max(1, (tile_width(m, d, device=device) + size - 1) // size)
    for first_row in range(0, m, height):
        rows = slice(first_row, min(m, first_row + height))
        for first in range(0, full, step):
            last = min(full, first + step)
            yield Tile(rows, first * size, last * size, first, last)
        if d % size:
            yield Tile(rows, full * size, d, full, full + 1)


def _round(part: Tensor, base: int, width: float, span: Tensor, codes: Tensor) -> None:
    """Round the buckets `part` (…, size) into `codes`, and write each bucket's span Δ · size into `span` (…, 1).

    For signs (base 2), the span is half of that, which is the 1-norm of the bucket.
    """
    size = part.shape[-1]
    tiny = torch.finfo(part.dtype).tiny
    (y,) = cached(Buffers, part.numel(), part.device, part.dtype)(*part.shape)

    # span = ‖x‖₁ = μ · size
    if not part.is_cpu:  # this needs no temporary for the magnitudes, but is slower on a CPU
        span.copy_(torch.linalg.vector_norm(part, 1, dim=-1, keepdim=True))
    elif is_long(size):  # torch's sum of a long bucket would depend on the number of threads
        torch.abs(part, out=y).numpy().sum(-1, keepdims=True, out=span.numpy())
    else:
        torch.sum(torch.abs(part, out=y), -1, keepdim=True, out=span)
    if base == 2:
        if part.is_cpu:  # NumPy compares and converts several times as fast as torch
            np.greater_equal(part.numpy(), 0, out=codes.numpy().view(np.bool_))
        else:
            torch.ge(part, 0, out=codes.view(torch.bool))
        return

    # span = Δ · size, where Δ = μ · min(width · size · ‖x‖₂² / ‖x‖₁², 2)
    ratio = two_norms(part).unsqueeze(-1).div_(span.clamp(min=tiny))  # ‖x‖₂ / ‖x‖₁
    span.mul_(ratio.square_().mul_(width * size).clamp_(width, 2))  # squares may have underflowed

    # code = ⌊x / Δ + base / 2⌋, within 0 … base − 1. The conversion to integers rounds down.
    middle = torch.full((size,), base // 2, dtype=part.dtype, device=part.device)
    torch.addcdiv(middle, part, span.clamp(min=tiny), value=size, out=y).clamp_(0, base - 1)
    if part.is_cpu:
        np.copyto(codes.numpy(), y.numpy(), casting="unsafe")
    else:
        codes.copy_(y)


@dataclass(frozen=True)
class Blocks(Codes):
    """The payload of `round_blocks`: `Codes` without the offset `low`, which are scaled and added in one operation."""

    def like(self, parts: tuple[Tensor, ...]) -> Blocks:
        return Blocks(parts[0], parts[1], None, self.form)

    def _adds_levels(self) -> bool:
        return True
