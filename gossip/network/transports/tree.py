"""Collectives along one binomial tree, in which no rank has more than ⌈log₂ n⌉ neighbours.

The parent of rank r is r without its lowest set bit, so its descendants are r + 1, r + 2, … up to the next multiple of this bit.
gloo's own gather and scatter would connect rank 0 to every rank, and its all-gather takes n − 1 steps.
"""

from collections.abc import Sequence

import torch
from torch import Tensor

from gossip.network.transports.channels import COLLECTIVES, Connections

BUNDLE_BYTES = 1 << 22  # a subtree's parts are sent as one message if the parts of all ranks total at most this size
_TAGS = (1 << 30) + 2  # the first tag of the tree


def parent(rank: int) -> int:
    """Return the parent of a rank, which is the next rank on the path to rank 0."""
    return rank & (rank - 1)


def subtree(rank: int, size: int) -> slice:
    """Return the slice of ranks that consists of `rank` and all its descendants."""
    if rank == 0:
        return slice(rank, size)
    lowest_bit = rank & -rank
    return slice(rank, min(size, rank + lowest_bit))


def children(rank: int, size: int) -> list[int]:
    """Return the children of a rank, with the smallest subtree first.

    >>> children(0, 11), children(8, 11), children(3, 11)
    ([1, 2, 4, 8], [9, 10], [])
    """
    return [rank + (1 << k) for k in range((subtree(rank, size).stop - rank - 1).bit_length())]


def path(source: int, target: int) -> list[int]:
    """Return the ranks on the tree's path from `source` to `target`, including both.

    >>> path(7, 0), path(3, 5), path(4, 4)
    ([7, 6, 4, 0], [3, 2, 0, 4, 5], [4])
    """
    up = [source]
    down = [target]
    while up[-1] != down[-1]:
        side = up if up[-1] > down[-1] else down
        side.append(parent(side[-1]))
    return up + down[-2::-1]


class Tree:
    """Runs one rank's part of the tree collectives. Tensors must be contiguous and on the CPU, with sizes known to all ranks."""

    def __init__(self, connections: Connections) -> None:
        self.connections = connections
        self.rank = connections.rank
        self.size = connections.size
        self.children = children(self.rank, self.size)
        self.neighbours = self.children[::-1]  # the largest part of the tree first
        if self.rank != 0:
            self.neighbours.insert(0, parent(self.rank))

    def all_gather(self, own: Tensor) -> Tensor:
        """Gather the byte tensor `own` from every rank, and return a table (n, bytes) with one row per rank."""
        table = own.new_empty((self.size, len(own)))
        table[self.rank] = own
        self._transfer(receives=[(table[subtree(child, self.size)], child) for child in self.children])
        self._exchange_with_parent(table[subtree(self.rank, self.size)], table)
        return table

    def sum_(self, x: Tensor) -> None:
        """Sum x over all ranks, in place. The result is bitwise identical at all ranks."""
        parts = [(torch.empty_like(x), child) for child in self.children]
        self._transfer(receives=parts)
        for part, _ in parts:
            x.add_(part)
        self._exchange_with_parent(x, x)

    def broadcast_(self, x: Tensor, source: int) -> None:
        """Overwrite x with the tensor of rank `source`."""
        senders = path(self.rank, source)[1:2]  # the next rank towards the source; none at the source itself
        self._transfer(receives=[(x, peer) for peer in senders])
        self._transfer(sends=[(x, peer) for peer in self.neighbours if peer not in senders])

    def collect(self, own: Tensor) -> list[Tensor]:
        """Return the byte tensor `own` of every rank at rank 0, and an empty list at the other ranks.

        Large tensors are relayed one by one, so that the other ranks hold only a few at a time.
        """
        if self.size * len(own) > BUNDLE_BYTES:
            parts = []
            for rank in range(self.size)[subtree(self.rank, self.size)]:
                part = self.relay(own if rank == self.rank else torch.empty_like(own), rank, 0)
                if self.rank == 0:
                    parts.append(part)
            return parts
        table = own.new_empty((self.size, len(own)))
        table[self.rank] = own
        self._transfer(receives=[(table[subtree(child, self.size)], child) for child in self.children])
        if self.rank == 0:
            return list(table)
        self._transfer(sends=[(table[subtree(self.rank, self.size)], parent(self.rank))])
        return []

    def deal(self, parts: Sequence[Tensor], length: int) -> Tensor:
        """Scatter rank 0's `parts`, which have `length` bytes each, and return this rank's part."""
        below = range(self.size)[subtree(self.rank, self.size)]
        if self.size * length > BUNDLE_BYTES:
            own = self.relay(parts[0] if parts else _empty_bytes(length), 0, self.rank)
            for rank in below[1:]:
                self.relay(parts[rank] if parts else _empty_bytes(length), 0, rank)
            return own
        table = torch.stack(list(parts)) if parts else _empty_bytes(self.size, length)
        if self.rank != 0:
            self._transfer(receives=[(table[subtree(self.rank, self.size)], parent(self.rank))])
        self._transfer(sends=[(table[subtree(child, self.size)], child) for child in self.children[::-1]])
        return table[self.rank]

    def relay(self, x: Tensor, source: int, target: int) -> Tensor:
        """Pass x from `source` to `target`, overwriting it at each rank on the `path`. The other ranks do nothing."""
        ranks = path(source, target)
        if self.rank in ranks:
            position = ranks.index(self.rank)
            self._transfer(receives=[(x, peer) for peer in ranks[:position][-1:]])
            self._transfer(sends=[(x, peer) for peer in ranks[position + 1 :][:1]])
        return x

    def _exchange_with_parent(self, part: Tensor, whole: Tensor) -> None:
        """Send `part` to the parent, receive `whole` from it, and send `whole` to the children.

        The two tensors may share memory, because the parent answers only after it has received `part`.
        """
        if self.rank != 0:
            self._transfer([(whole, parent(self.rank))], [(part, parent(self.rank))])
        self._transfer(sends=[(whole, child) for child in self.children[::-1]])

    def _transfer(self, receives: Sequence[tuple[Tensor, int]] = (), sends: Sequence[tuple[Tensor, int]] = ()) -> None:
        """Post all receives and sends, each (tensor, peer), and then wait for them."""
        connections = self.connections
        works = []
        peers = []
        group = connections.channels[COLLECTIVES].group
        for post, side in ((group.recv, receives), (group.send, sends)):
            for x, peer in side:
                if x.nbytes:
                    connections.connect(COLLECTIVES, peer)
                    # The tag depends on the size, because gloo aborts the process if a message is longer than its buffer.
                    works.append(post([x], peer, _TAGS + x.nbytes % (1 << 29)))
                    peers.append((peer,))
        connections.channels[COLLECTIVES].wait(works, peers, connections.timeout)


def _empty_bytes(*shape: int) -> Tensor:
    """Return an uninitialised byte tensor on the CPU."""
    return torch.empty(shape, dtype=torch.uint8, device="cpu")
