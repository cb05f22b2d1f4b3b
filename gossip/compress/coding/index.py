"""k ascending indices below d in a fixed number of bits, close to their entropy (Elias 1974, Fano 1971)."""

from __future__ import annotations

from functools import cache

import numpy as np
import torch
from torch import Tensor

from gossip.compress.coding import sparse_kernel


def low_bits(d: int, k: int) -> int:
    """The number l of low bits that are sent unchanged; 0 stands for a plain bitmap of d bits."""
    return min(range((d // max(1, k)).bit_length() + 1), key=lambda l: _bytes(d, k, l))


def packed_bytes(d: int, k: int) -> int:
    """Bytes of a packed row: about k (2 + log₂(d/k)) bits. They depend on d and k only, and grow with k.

    >>> packed_bytes(10**6, 10**4), 4 * 10**4
    (10703, 40000)
    """
    return _bytes(d, k, low_bits(d, k))


def pack(index: Tensor, d: int) -> Tensor:
    """(m, k) int64 ascending indices to (m, bytes) uint8.

    The i-th index, without its l low bits, is a one at position (index_i >> l) + i of a bitmap. The low bits follow, plane
    by plane.

    >>> pack(torch.tensor([[3, 900, 901]]), 1000).shape, packed_bytes(1000, 3)
    (torch.Size([1, 4]), 4)
    """
    m, k = index.shape
    l = low_bits(d, k)
    if l == 0:
        return pack_bits(_bitmap(index, d))
    split = -(-_high_bits(d, k, l) // 8)
    if (packed := sparse_kernel.pack_index(index, d, l, split, _bytes(d, k, l))) is not None:
        return packed
    high = _bitmap((index >> l) + torch.arange(k, device=index.device), _high_bits(d, k, l))
    small = index.to(torch.int32) if l < 31 else index  # only the low bits are needed
    planes = (small[:, None] & _masks(l, small.dtype, index.device)).bool()
    return torch.cat((pack_bits(high), pack_bits(planes.flatten(1))), 1)


def unpack(packed: Tensor, d: int, k: int) -> Tensor:
    """(m, bytes) back to (m, k) int64 ascending indices.

    >>> unpack(pack(torch.tensor([[3, 900, 901]]), 1000), 1000, 3)
    tensor([[  3, 900, 901]])
    """
    m, l = len(packed), low_bits(d, k)
    if l == 0:
        return columns_of_ones(unpack_bits(packed, d), k)
    size = _high_bits(d, k, l)
    split = -(-size // 8)
    if (index := sparse_kernel.unpack_index(packed, k, l, split)) is not None:
        return index
    index = columns_of_ones(unpack_bits(packed[:, :split], size), k)
    index -= torch.arange(k, device=index.device)
    index <<= l
    planes = unpack_bits(packed[:, split:], l * k).view(m, l, k)
    if not packed.is_cpu:  # in few kernels
        return index.add_((planes.long() << torch.arange(l, device=index.device)[:, None]).sum(1))
    for j in range(l):
        index += planes[:, j].long() << j
    return index


def pack_bits(bits: Tensor) -> Tensor:
    """(m, b) bool to (m, ⌈b/8⌉) uint8, lowest bit first."""
    if bits.device.type == "cpu":
        return torch.from_numpy(np.packbits(bits.numpy(), axis=1, bitorder="little"))
    octets = bits.view(torch.uint8)
    if padding := -bits.shape[1] % 8:
        octets = torch.nn.functional.pad(octets, (0, padding))
    return (octets.unflatten(1, (-1, 8)) << _places(bits.device)).sum(2, dtype=torch.uint8)


def unpack_bits(packed: Tensor, count: int) -> Tensor:
    """(m, ⌈b/8⌉) uint8 to (m, b) zeros and ones in uint8."""
    if packed.device.type == "cpu":
        return torch.from_numpy(np.unpackbits(packed.numpy(), axis=1, count=count, bitorder="little"))
    bits = (packed[:, :, None] >> _places(packed.device)) & 1
    return bits.flatten(1)[:, :count]


@cache
def _places(device: torch.device) -> Tensor:
    """The places 0 to 7 of the bits of a byte."""
    return torch.arange(8, dtype=torch.uint8, device=device)


@cache
def _masks(l: int, dtype: torch.dtype, device: torch.device) -> Tensor:
    """(l, 1): the masks of the l lowest bits."""
    return (1 << torch.arange(l, dtype=dtype, device=device))[:, None]


def _high_bits(d: int, k: int, l: int) -> int:
    return ((d - 1) >> l) + k


def _bytes(d: int, k: int, l: int) -> int:
    return -(-d // 8) if l == 0 else -(-_high_bits(d, k, l) // 8) - (-l * k // 8)


def _bitmap(columns: Tensor, size: int) -> Tensor:
    bitmap = torch.zeros(len(columns), size, dtype=torch.bool, device=columns.device)
    return bitmap.scatter_(1, columns, True)


def columns_of_ones(bits: Tensor, k: int) -> Tensor:
    """(m, k) int64: the ascending columns of the ones in bits (m, d), which has k of them in each row.

    >>> columns_of_ones(torch.tensor([[0, 1, 1], [1, 0, 1]]), 2).tolist()
    [[1, 2], [0, 2]]
    """
    m, d = bits.shape
    if bits.is_cpu:  # far faster than torch.nonzero
        columns = np.flatnonzero(bits.numpy())
        return torch.from_numpy(columns if m == 1 else columns % d).view(m, k)
    counts = running_count(bits)  # torch.nonzero would make the host wait for the size of its result
    return torch.searchsorted(counts, torch.arange(1, k + 1, dtype=counts.dtype, device=bits.device).repeat(m, 1))


def running_count(bits: Tensor) -> Tensor:
    """(m, d): the number of ones of each row up to and including each column."""
    return bits.cumsum(1, dtype=torch.int32 if bits.shape[1] < 2**31 else torch.int64)
