"""The payload of SPICE: the same number of values from each block of a row, each with a 12-bit position in its block."""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor

from gossip.network.payload import Payload

LARGEST_BLOCK = 1 << 12


@dataclass(frozen=True)
class BlockwiseSparse(Payload):
    """Sparse rows of d elements with `per_block` values in each block of `block` elements. The last block may have fewer.

    The block of a value follows from its place in the message, so only its position within the block is sent. Two positions
    take three bytes.

    Attributes:
        values: (m, k), block after block.
        positions: (m, k + ⌈k/2⌉) uint8: the low 8 bits of each position, then the high 4 bits of two positions in each byte.

    >>> import torch
    >>> from gossip.compress.coding.blockwise import BlockwiseSparse
    >>> payload = BlockwiseSparse.encode(torch.tensor([[1.0, 2.0]]), torch.tensor([[4095, 4100]]), 5000, 4096, 1)
    >>> payload.decode_index().tolist(), payload.bits
    ([[4095, 4100]], 88)
    """

    values: Tensor
    positions: Tensor
    d: int
    block: int
    per_block: int

    @classmethod
    def encode(cls, values: Tensor, index: Tensor, d: int, block: int, per_block: int) -> BlockwiseSparse:
        """Build the payload from values (m, k) and their ascending indices (m, k) in rows of d elements."""
        k = index.shape[1]
        position = (index - _compute_block_starts(k, block, per_block, index.device)).to(torch.int16)
        low = (position & 255).to(torch.uint8)
        high = (position >> 8).to(torch.uint8)
        half = (k + 1) // 2
        high[:, : k - half] |= high[:, half:] << 4
        return cls(values, torch.cat((low, high[:, :half]), 1), d, block, per_block)

    def decode_index(self) -> Tensor:
        """Return the int64 index (m, k) of each value in its row."""
        k = self.values.shape[1]
        low = self.positions[:, :k]
        shared = self.positions[:, k:]
        high = torch.cat((shared & 15, shared[:, : k // 2] >> 4), 1)
        position = low.to(torch.int16).add_(high.to(torch.int16), alpha=256)
        return position.long().add_(_compute_block_starts(k, self.block, self.per_block, position.device))

    def parts(self) -> tuple[Tensor, ...]:
        return self.values, self.positions

    def like(self, parts: tuple[Tensor, ...]) -> BlockwiseSparse:
        values, positions = parts
        return BlockwiseSparse(values, positions, self.d, self.block, self.per_block)

    def dense(self) -> Tensor:
        return self.values.new_zeros(len(self.values), self.d).scatter_(1, self.decode_index(), self.values)


def _compute_block_starts(k: int, block: int, per_block: int, device: torch.device) -> Tensor:
    """Return for each of the k values of a message the index at which its block begins."""
    return torch.arange(k, device=device) // per_block * block
