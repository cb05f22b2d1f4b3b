"""Memory for a live message whose receives are posted in advance, so that its sender need not wait for the receiver."""

from __future__ import annotations

import contextlib

import torch
import torch.distributed as dist

from gossip.clocks.live.rules import FRAME_BYTES

INBOXES = 2  # A worker sends its third message of an edge only after a reply, which says that the first has been read.
_FIRST_TAG = 2  # the lower ones are those of frames and of other pieces


def list_tags(inbox: int, size: int, piece: int) -> list[int]:
    """Return the tags under which `size` bytes reach an inbox in pieces, whose length is a multiple of `FRAME_BYTES`."""
    return [_FIRST_TAG + INBOXES * (offset // FRAME_BYTES) + inbox for offset in range(0, size, piece)]


class Inbox:
    """Takes one vector of up to `capacity` bytes, in pieces whose length the sender chooses.

    At each multiple of `FRAME_BYTES`, a receive is posted for all of the remaining memory. A fast link uses only the first, and a
    slow one uses many, which show its progress. As they overlap, the sender must know that its previous vector has been read.
    """

    def __init__(self, group: dist.ProcessGroup, peer: int, number: int, capacity: int) -> None:
        self.memory = torch.empty(capacity, dtype=torch.uint8, device="cpu")
        self._group = group
        self._peer = peer
        self._number = number
        self._handles: dict[int, dist.Work] = {}  # by tag
        self.post(capacity, FRAME_BYTES)

    def post(self, size: int, piece: int) -> None:
        """Post the receives that such a vector uses."""
        with contextlib.suppress(RuntimeError):  # the neighbour may end as soon as it has sent its last message
            for position, tag in enumerate(list_tags(self._number, size, piece)):
                self._handles[tag] = self._group.recv([self.memory[position * piece :]], self._peer, tag)

    def take(self, size: int, piece: int) -> list[dist.Work]:
        """Return the handles of such a vector's pieces. Post them again once it has been read."""
        tags = list_tags(self._number, size, piece)
        if size > len(self.memory) or piece % FRAME_BYTES or not self._handles.keys() >= set(tags):
            raise RuntimeError("it has sent a message for which no receive is posted")
        return [self._handles.pop(tag) for tag in tags]
