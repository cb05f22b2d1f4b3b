"""Entropy coding: index gaps and quantiser levels take about as many bits as their entropy (Bamler 2022, arXiv 2201.01741)."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from gossip.compress._hints import CompressorHints
from gossip.compress.block_topk import Blocks
from gossip.compress.coding.index import pack
from gossip.compress.coding.pack import Packer, code_bytes
from gossip.compress.coding.range_coder import decode, encode
from gossip.compress.coding.sparse import Packed, Sparse
from gossip.compress.coding.wide import WideCodes, pack_wide, unpack_wide
from gossip.compress.compose import Composed
from gossip.compress.compressor import compress, memory_of
from gossip.compress.surrogate import Surrogate, surrogate_of
from gossip.compress.topk import TopK
from gossip.network.block import Block
from gossip.network.payload import Payload


@dataclass(frozen=True)
class RangeCoded(CompressorHints):
    """Lossless entropy coding of another compressor's indices and codes, with a table of their frequencies.

    Indices are coded as gaps. A small gap is a symbol. Of a large one, the exponent and two bits of the mantissa are a symbol,
    and the other bits are sent unchanged. The table is sent through the same coder. For n numbers among K symbols, it holds
    each probability in steps of about √(25 K/n) octaves, as the difference from the one before. This takes some 4 bits per
    symbol for gaps, and 15 for few levels.

    The length of a message depends on the data. If coding saves nothing, as with a hundred indices, the uncoded payload is sent.
    Two bytes hold the length, or four from 2¹⁵ bytes on. The length is within 5 % of `entropy` once a message has about 2,000
    bits, and 20 numbers for each distinct gap or level. Any code needs about K/2 · log₂ n bits for K unknown frequencies
    (Rissanen 1984). The coder comes from the library constriction (arXiv 2201.01741).

    Args:
        compressor: a compressor whose payload has indices or codes, such as TopK, BlockTopK, QSGD, or a Compose of them.

    >>> x = torch.randn(1, 100_000, generator=torch.Generator().manual_seed(0))
    >>> fixed, coded = TopK(0.05)(x), RangeCoded(TopK(0.05))(x)
    >>> torch.equal(coded.dense(), fixed.dense()), coded.bits < fixed.bits, coded.bits / entropy(fixed) < 1.01
    (True, True, True)
    """

    compressor: Any = TopK()
    _codes_on_host = True

    def memory(self, x: Tensor) -> Any:
        """Return the initial memory of the inner compressor."""
        return memory_of(self.compressor, x)

    def __call__(self, x: Tensor, key: Tensor | None = None, memory: Any = None) -> Coded:
        """Compress each row of (m, d)."""
        inner = compress(self.compressor, x, key, memory)
        codecs = codecs_of(inner)
        parts = inner.parts()
        if not codecs or inner.used is not None:
            raise ValueError(
                f"RangeCoded cannot code the messages of {type(self.compressor).__name__}, which have no fixed number of indices "
                "or codes. Use TopK, BlockTopK, a quantiser with levels, or a Compose of them. To code each layer separately, "
                "use PerLayer(RangeCoded(…))."
            )

        # The coded parts as plain bytes. Their size is the capacity of a message.
        rest = tuple(part for position, part in enumerate(parts) if position not in codecs)
        fixed = (
            torch.cat([parts[position].contiguous().view(torch.uint8).flatten(1) for position in codecs], 1)
            .cpu()
            .numpy()
        )
        data = np.zeros_like(fixed)
        length = np.empty((len(x), 1), np.int16 if fixed.shape[1] < 1 << 15 else np.int32)
        numbers = [codec.numbers(parts[position]).cpu().numpy() for position, codec in codecs.items()]
        for i, row in enumerate(data):
            coded = encode([(n[i], codec.direct) for n, codec in zip(numbers, codecs.values())])
            if len(coded) >= len(row):  # send the uncoded bytes, which the receiver recognises by their length
                coded = fixed[i].tobytes()
            length[i] = len(coded)
            row[: len(coded)] = np.frombuffer(coded, np.uint8)
        device = parts[0].device
        sent = (*rest, torch.from_numpy(length).to(device), torch.from_numpy(data).to(device))
        return Coded(inner, sent, arrived=False)

    @property
    def gamma(self) -> float:
        """The default consensus step size γ of the inner compressor, because coding is lossless."""
        return self.compressor.gamma

    def surrogate(self, d: int) -> Surrogate:
        """Return the inner compressor's stand-in for `gossip.probe`."""
        return surrogate_of(self.compressor, d)

    def omega(self, d: int) -> float:
        """Return the variance bound ω of the inner compressor."""
        return self.compressor.omega(d)

    def delta(self, d: int) -> float:
        """Return the contraction constant δ of the inner compressor."""
        return self.compressor.delta(d)


@dataclass(frozen=True)
class Coded(Payload):
    """The payload of `RangeCoded`: the inner payload's uncoded parts, then lengths (m, 1) and coded bytes (m, capacity)."""

    inner: Payload  # at the receiver this is only a template, whose values are not used
    sent: tuple[Tensor, ...]
    arrived: bool

    def parts(self) -> tuple[Tensor, ...]:
        return self.sent

    @property
    def used(self) -> Tensor:
        return self.sent[-2][:, 0].long().cpu()

    def like(self, parts: tuple[Tensor, ...]) -> Coded:
        return Coded(self.inner, parts, arrived=True)

    @cached_property
    def decoded(self) -> Payload:
        """The inner payload. A receiver decodes it from the bytes."""
        if not self.arrived:
            return self.inner
        codecs = codecs_of(self.inner)
        pattern = self.inner.parts()
        length = self.sent[-2][:, 0].tolist()
        data = self.sent[-1].cpu().numpy()
        shapes = {position: (pattern[position].dtype, tuple(pattern[position].shape[1:])) for position in codecs}
        rows: dict[int, list[Tensor]] = {position: [] for position in codecs}
        for size, row in zip(length, data):
            if size < len(row) or not size:
                counts = [(codec.count, codec.direct) for codec in codecs.values()]
                for (position, codec), numbers in zip(codecs.items(), decode(row[:size].tobytes(), counts)):
                    rows[position].append(codec.part(torch.from_numpy(numbers)[None]))
            else:  # Coding saved nothing, so the row holds the plain bytes.
                start = 0
                for position, (dtype, shape) in shapes.items():
                    stop = start + dtype.itemsize * int(np.prod(shape))
                    rows[position].append(torch.from_numpy(row[start:stop].copy()).view(dtype).view(1, *shape))
                    start = stop
        rest = iter(self.sent)
        device = self.sent[-1].device
        return self.inner.like(
            tuple(
                torch.cat(rows[position]).to(device) if position in codecs else next(rest)
                for position in range(len(pattern))
            )
        )

    def dense(self) -> Tensor:
        return self.decoded.dense()

    def add_into(self, into: Tensor, block: Block, scale: float = 1.0) -> None:
        self.decoded.add_into(into, block, scale)

    def add_to(self, into: Tensor, scale: float = 1.0) -> None:
        self.decoded.add_to(into, scale)


def entropy(payload: Payload) -> float:
    """Return the bits per message of an ideal coder that knows the symbol frequencies, a lower bound for `RangeCoded`.

    This is Σ −log₂(frequency in the row) over gaps and codes, plus the bits of all other parts, averaged over the rows.

    >>> entropy(TopK(0.5)(torch.tensor([[4.0, 0.0, 4.0, 0.0, 4.0, 4.0, 0.0, 0.0]])))    # gaps 0, 1, 1, 0 and 4 values
    132.0
    """
    codecs = codecs_of(payload)
    total = 0.0
    for position, part in enumerate(payload.parts()):
        if position in codecs:
            for row in codecs[position].numbers(part).cpu().numpy():
                frequencies = np.unique(row, return_counts=True)[1] / len(row)
                total -= len(row) * float((frequencies * np.log2(frequencies)).sum())
        else:
            total += 8 * part.numel() * part.element_size()
    return total / len(payload.parts()[0])


# -- which parts are coded, as which numbers --------------------------------------------------------------------------------


class Codec(NamedTuple):
    """Converts a part of a payload to integers ≥ 0, (m, count), and back. Each integer below `direct` has its own symbol."""

    numbers: Callable[[Tensor], Tensor]
    part: Callable[[Tensor], Tensor]
    count: int
    direct: int


def codecs_of(payload: Any) -> dict[int, Codec]:
    """Return a codec for each part of the payload that entropy coding can shrink, keyed by the position of the part."""
    if isinstance(payload, Sparse | Packed):
        d = payload.d
        k = payload.values.shape[1]
        dtype = payload.parts()[1].dtype

        def to_gaps(part: Tensor) -> Tensor:
            if isinstance(payload, Packed):
                return _gaps(payload.like((payload.values, part)).index)
            return _gaps(part.long())

        def from_gaps(gaps: Tensor) -> Tensor:
            if isinstance(payload, Packed):
                return pack(_indices_from_gaps(gaps), d)
            return _indices_from_gaps(gaps).to(dtype)

        return {1: Codec(to_gaps, from_gaps, k, 16)}
    if isinstance(payload, Blocks):
        return codecs_of(payload.inner)
    if isinstance(payload, Composed):
        offset = len(payload.kept.parts()) - 1
        codecs = {position - 1: codec for position, codec in codecs_of(payload.kept).items()}
        return codecs | {position + offset: codec for position, codec in codecs_of(payload.values).items()}
    if isinstance(payload, WideCodes):
        d = payload.d
        width = payload.width
        return {0: Codec(lambda part: unpack_wide(part, d, width).long(), lambda codes: pack_wide(codes, width), d, 16)}
    if hasattr(payload, "codes"):  # a quantiser's levels
        d = payload.form.d
        base = payload.form.base

        def packed(numbers: Tensor) -> Tensor:
            packer = Packer(len(numbers), d, base)
            out = torch.empty(len(numbers), code_bytes(base, d), dtype=torch.uint8)
            packer.buffer(len(numbers), d)[:, :d].copy_(numbers)
            packer.pack(out, 0, d, d)
            return out

        def unpacked(part: Tensor) -> Tensor:
            return payload.like((part, *payload.parts()[1:])).codes().long()

        return {0: Codec(unpacked, packed, d, 512)}
    return {}


def _gaps(index: Tensor) -> Tensor:
    """Convert ascending indices (m, k) to gaps (m, k): how many indices are skipped before each one."""
    return torch.diff(index, dim=1, prepend=index.new_full((len(index), 1), -1)) - 1


def _indices_from_gaps(gaps: Tensor) -> Tensor:
    return (gaps + 1).cumsum(1) - 1
