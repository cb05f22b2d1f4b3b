"""The messages of all neighbours in slots: buffers (m, K, …), and the copies into them."""

import math

import torch
from torch import Tensor

from gossip.devices import upload
from gossip.network.block import at_a_time
from gossip.network.message import Piece, Spec

Places = tuple[Tensor, Tensor | None]  # flat places i · K + k, and the rows of a message for them (None: all in order)


class Slotted:
    """Persistent buffers, which the caller may use until the next message is received."""

    def __init__(self) -> None:
        self._held: dict[tuple, Tensor] = {}
        self._room = torch.empty(0)

    def buffers(
        self, given: tuple[Tensor, ...], specs: tuple[Spec, ...], neighbours: Tensor, device: torch.device
    ) -> tuple[Tensor, ...]:
        """The given buffers (m, K, …), or persistent ones for parts of these dtypes and row shapes. Empty slots are 0."""
        shape, empty = tuple(neighbours.shape), upload((neighbours < 0).view(-1).nonzero()[:, 0], device)
        if not given:
            keys = [(i, dtype, (*shape, *row), device) for i, (dtype, row) in enumerate(specs)]
            for key in keys:
                if key not in self._held:
                    self._held[key] = torch.zeros(key[2], dtype=key[1], device=device)
            given = tuple(self._held[key] for key in keys)
        for buffer in given if len(empty) else ():
            buffer.view(shape[0] * shape[1], -1).index_fill_(0, empty, 0)
        return given

    def room(self, like: Tensor) -> Tensor:
        """Memory of this shape, whose content is lost at the next call."""
        if (self._room.shape, self._room.dtype, self._room.device) != (like.shape, like.dtype, like.device):
            self._room = torch.empty_like(like, memory_format=torch.contiguous_format)
        return self._room

    @property
    def nbytes(self) -> int:
        """Bytes of the persistent buffers."""
        return sum(buffer.nbytes for buffer in (self._room, *self._held.values()))


def place(buffer: Tensor, where: Places | None, rows: Tensor, piece: Piece | None = None) -> None:
    """Copy rows (r, …) of a message, or the columns `piece` of them, to their places in a buffer (m, K, …)."""
    if where is None:
        return
    flat = buffer.view(buffer.shape[0] * buffer.shape[1], math.prod(buffer.shape[2:]))
    flat = flat if piece is None else flat[:, piece.start : piece.stop]
    rows, (to, source) = rows.reshape(len(rows), math.prod(rows.shape[1:])).to(buffer.device), where
    if 8 * rows[:1].nbytes > at_a_time(rows.device):  # long rows one by one: by their index they take twice as long
        for i, j in zip(to.tolist(), range(len(to)) if source is None else source.tolist()):
            flat[i].copy_(rows[j])
        return
    to = upload(to, buffer.device)
    if source is None:
        flat.index_copy_(0, to, rows)
        return
    # what is picked is still in the cache when it is put in its place
    few = max(1, at_a_time(rows.device) // max(1, rows[:1].nbytes))
    for places, picked in zip(to.split(few), upload(source, buffer.device).split(few)):
        flat.index_copy_(0, places, rows.index_select(0, picked))
