"""The byte format of messages: a header and the small parts in one persistent buffer, then the large parts in chunks."""

import math
import struct
import zlib
from functools import cached_property
from typing import Any, NamedTuple, cast

import torch
from torch import Tensor

from gossip.devices import CPU, upload

HEADER = 64  # bytes: four int64, a checksum, and padding that aligns the data for vector instructions
CHUNK = 8 << 20  # bytes; larger dense parts are cut, so that a receiver needs no memory for a whole row per neighbour
CHECKSUM = slice(32, 40)  # of the header: the checksum of the first step, if messages are checked
_FIELDS = struct.Struct("=4q")  # round, sender, sequence number within the round, length of the whole message

Spec = tuple[torch.dtype, tuple[int, ...]]  # of a part: dtype and the shape of one row


def spec(parts: tuple[Tensor, ...]) -> tuple[Spec, ...]:
    """Dtype and row shape of each part."""
    return tuple((p.dtype, tuple(p.shape[1:])) for p in parts)


def row_bits(specs: tuple[Spec, ...]) -> int:
    """Bits of one worker's message, without the header.

    >>> row_bits(((torch.float32, (10,)), (torch.int32, (10,))))
    640
    """
    return 8 * sum(dtype.itemsize * math.prod(shape) for dtype, shape in specs)


class Piece(NamedTuple):
    """Columns `start` to `stop` − 1 of a part, flattened to (rows, columns); `whole` if these are all its columns."""

    part: int
    start: int
    stop: int
    whole: bool

    def of(self, parts: tuple[Tensor, ...]) -> Tensor:
        """These columns of these parts, as a view."""
        part = parts[self.part]
        return part if self.whole else part.view(len(part), -1)[:, self.start : self.stop]


def split_parts(specs: tuple[Spec, ...], rows: int, limit: float = math.inf) -> tuple[list[Piece], list[Piece]]:
    """(the small parts, which are sent with the header; the chunks of the others).

    A part is small if its rows take at most limit / 16 bytes. A chunk has at most `limit` bytes, or 16 columns.

    >>> small, chunks = split_parts(((torch.float32, (50,)), (torch.float32, (1,))), rows=1, limit=128)
    >>> [tuple(piece) for piece in small], [tuple(piece) for piece in chunks]
    ([(1, 0, 1, True)], [(0, 0, 32, False), (0, 32, 50, False)])
    """
    small, chunks = [], []
    for part, (dtype, shape) in enumerate(specs):
        column, size = rows * dtype.itemsize, math.prod(shape)
        if 16 * column * size <= limit:
            small.append(Piece(part, 0, size, True))
            continue
        width = size if column * size <= limit else max(16, int(limit) // column // 16 * 16)
        chunks += [Piece(part, i, min(i + width, size), width >= size) for i in range(0, size, width)]
    return small, chunks


class Packet:
    """A header and `rows` rows of some parts in one byte buffer, which is allocated once and used every round.

    The header is always in main memory. If the buffer is on an accelerator, the header is sent apart from it.

    Args:
        specs: dtype and row shape of each part.
        rows: the number of rows.
        device: of the buffer.
        trailing_bytes: bytes that follow in other buffers; the header contains the sum.
        min_bytes: the least bytes of memory, so that the beginning of a longer message can be received.
        pinned: whether the buffer is in pinned main memory, for parts that come from an accelerator or go to one.

    >>> packet = Packet(((torch.float32, (3,)), (torch.int32, (1,))), rows=2)
    >>> packet.buffer.numel(), [tuple(p.shape) for p in packet.parts]
    (96, [(2, 3), (2, 1)])
    """

    def __init__(
        self,
        specs: tuple[Spec, ...],
        rows: int,
        device: torch.device | str = "cpu",
        trailing_bytes: int = 0,
        min_bytes: int = 0,
        pinned: bool = False,
    ) -> None:
        starts = [HEADER]
        for dtype, shape in specs:
            size = rows * dtype.itemsize * math.prod(shape)
            starts.append(starts[-1] + -(-size // 8) * 8)  # a view needs its offset aligned to the dtype
        end = starts[-1]
        self.length = end + trailing_bytes
        self.varies = False
        self._received_length = 0
        self._last_part_start = starts[-2] if specs else HEADER
        self._layout = [(start, dtype, (rows, *shape)) for start, (dtype, shape) in zip(starts, specs)]
        self.buffer = torch.zeros(max(end, min_bytes), dtype=torch.uint8, device=device, pin_memory=pinned)[:end]
        self.parts = self._parts_in(self.buffer)
        self.buffers = [self.buffer]  # as they are sent
        if not self.buffer.is_cpu:
            header = torch.zeros(max(HEADER, min_bytes), dtype=torch.uint8, device=CPU)[:HEADER]
            self.buffers = [header, self.buffer[HEADER:]] if end > HEADER else [header]
        self.header = self.buffers[0][: _FIELDS.size]
        self._header_bytes = memoryview(cast(Any, self.header.numpy()))

    def _parts_in(self, buffer: Tensor) -> tuple[Tensor, ...]:
        return tuple(
            buffer[start : start + dtype.itemsize * math.prod(shape)].view(dtype).view(shape)
            for start, dtype, shape in self._layout
        )

    def parts_on(self, device: torch.device | None) -> tuple[Tensor, ...]:
        """The parts on a device. If the buffer is elsewhere, the received bytes are copied there in one piece."""
        if device is None or device == self.buffer.device:
            return self.parts
        copy = torch.zeros_like(self.buffer, device=device)
        length = self._received_length or self.length
        copy[:length].copy_(self.buffer[:length])
        return self._parts_in(copy)

    def pack(self, last: Tensor, used: Tensor) -> None:
        """Fill the last part with the first `used` (rows,) bytes of each row of `last` (rows, capacity), without gaps."""
        stop = self._last_part_start
        in_background = (
            not last.is_cpu and self.buffer.is_cpu and self.buffer.is_pinned()
        )  # `Message.fill` waits for it
        for row, size in zip(last, used.tolist()):
            self.buffer[stop : stop + size].copy_(row[:size], non_blocking=in_background)
            stop += size
        self.length, self.varies = stop, True

    def unpack(self, used: Tensor, part: Tensor | None = None) -> Tensor:
        """Undo `pack`: the last part (rows, capacity), or its copy `part`, in new memory if it has several rows.

        Raises:
            RuntimeError: the sum of `used` (rows,), which another part contains, is not the number of received bytes.
        """
        if part is None:
            part = self.parts[-1]
        start, sizes = self._last_part_start, used.tolist()
        if sum(sizes) != self._received_length - start or not all(0 <= size <= part[0].numel() for size in sizes):
            raise RuntimeError(
                f"A message of {self._received_length:,} bytes says that {sizes} bytes of its last part are in use. There are "
                f"{self._received_length - start:,}, of {part[0].numel():,} per row at most. It was changed on its way, or "
                "the ranks run different versions."
            )
        if len(part) == 1:
            return part
        unpacked = torch.zeros_like(part)
        for row, filled in zip(unpacked, part.view(-1)[: sum(sizes)].split(sizes)):
            row[: len(filled)].copy_(filled)
        return unpacked

    @property
    def used(self) -> Tensor:
        """The used bytes after the header, of the sent or the received message."""
        return self.buffer[HEADER : self._received_length or self.length]

    def write_header(self, round: int, sender: int, sequence: int) -> None:
        """Write the header."""
        _FIELDS.pack_into(self._header_bytes, 0, round, sender, sequence, self.length)

    def check_header(self, round: int, sender: int, sequence: int) -> None:
        """Refuse a packet of another round, sender, sequence number or length. A varying length must be possible."""
        received = _FIELDS.unpack(self._header_bytes)
        self._received_length = received[3]
        length = self.length
        if self.varies and self._last_part_start <= self._received_length <= self.length:
            length = self._received_length
        expected = (round, sender, sequence, length)
        if received != expected:
            raise RuntimeError(
                f"A message from rank {sender} is out of step: expected (round, sender, sequence, bytes) = {expected}, "
                f"got {received}. Every rank must run the same algorithm and schedule from the same round. Several optimizers "
                "must step in the same order everywhere (the second that was wrapped counts from 1000)."
            )


class Message:
    """Buffers for `rows` rows of some parts: a head with the header and the small parts, and chunks of the others.

    Args:
        specs: dtype and row shape of each part.
        rows: the number of rows.
        limit: about the bytes of a chunk; infinite for a message in one piece.
        chunk_buffers: the number of buffers that the chunks use in turn; one for each if None.
        device: of the buffers.
        checked: whether each step has a checksum.
        storage: contiguous parts whose memory the chunks use, so that only the small parts are copied.
        min_bytes: the least bytes of memory of the head.
        pinned: whether the buffers are in pinned main memory.

    Attributes:
        head: the packet that is sent first.
        small, pieces: the parts in the head, and the columns in each of `chunks`.

    >>> message = Message(((torch.float32, (64,)),), rows=2, limit=128, chunk_buffers=2)
    >>> len(message.chunks), message.nbytes
    (4, 320)
    """

    def __init__(
        self,
        specs: tuple[Spec, ...],
        rows: int,
        limit: float = math.inf,
        chunk_buffers: int | None = None,
        device: torch.device | str = "cpu",
        storage: tuple[Tensor, ...] | None = None,
        min_bytes: int = 0,
        checked: bool = False,
        pinned: bool = False,
    ) -> None:
        self.specs, self.rows, self.checked, self.pinned = specs, rows, checked, pinned
        self.small, self.pieces = split_parts(specs, rows, limit)
        sizes = [rows * (p.stop - p.start) * specs[p.part][0].itemsize for p in self.pieces]
        self.head = Packet(tuple(specs[p.part] for p in self.small), rows, device, sum(sizes), min_bytes, pinned)
        if storage is not None:
            self.chunks = [piece.of(storage) for piece in self.pieces]
            self.nbytes = self.head.buffer.numel()
            return
        chunk_buffers = min(chunk_buffers or len(sizes), len(sizes))
        shared = [
            torch.zeros(max(sizes[i::chunk_buffers]), dtype=torch.uint8, device=device, pin_memory=pinned)
            for i in range(chunk_buffers)
        ]
        self.chunks = []
        for i, (piece, size) in enumerate(zip(self.pieces, sizes)):
            dtype, row_shape = specs[piece.part]
            shape = (rows, *row_shape) if piece.whole else (rows, -1)
            self.chunks.append(shared[i % chunk_buffers][:size].view(dtype).view(shape))
        self.nbytes = self.head.buffer.numel() + sum(buffer.numel() for buffer in shared)

    @property
    def steps(self) -> int:
        """The number of steps of a message: the head and the first chunk, then one chunk each."""
        return max(1, len(self.chunks))

    def buffers(self, step: int) -> list[Tensor]:
        """The buffers that are sent in a step."""
        chunk = [c.view(-1).view(torch.uint8) for c in self.chunks[step : step + 1]]
        if step == 0:
            return [*self.head.buffers, *chunk]
        return [*chunk, self._checksum(step)] if self.checked else chunk

    def _checksum(self, step: int) -> Tensor:
        """The checksum of a step, (8,) bytes; that of the first step is in the header."""
        return self.head.buffer[CHECKSUM] if step == 0 else self._checksums[step]

    @cached_property
    def _checksums(self) -> Tensor:
        return torch.zeros(self.steps, 8, dtype=torch.uint8)

    def write_checksum(self, step: int) -> None:
        """Write the checksum of a step before it is sent."""
        self._checksum(step).view(torch.int64).fill_(self._compute_checksum(step))

    def checksum_matches(self, step: int) -> bool:
        """Whether the checksum of a received step is right."""
        return int(self._checksum(step).view(torch.int64)) == self._compute_checksum(step)

    def _compute_checksum(self, step: int) -> int:
        chunk = [c.view(-1).view(torch.uint8) for c in self.chunks[step : step + 1]]
        crc = 0
        for part in [self.head.used, *chunk] if step == 0 else chunk:
            crc = zlib.crc32(cast("Any", part.numpy()), crc)
        return crc

    def columns(self, step: int) -> list[tuple[Piece, Tensor]]:
        """The columns of a step, and their tensors."""
        chunk = list(zip(self.pieces[step : step + 1], self.chunks[step : step + 1]))
        return [*zip(self.small, self.head.parts), *chunk] if step == 0 else chunk

    def fill(self, parts: tuple[Tensor, ...], rows: Tensor | None = None, used: Tensor | None = None) -> None:
        """Copy parts into the buffers; only the given rows of them if `rows` is not None.

        `used` has the number of used bytes of the last part, for all its rows, in a message of variable length.
        """
        device = parts[0].device
        index = None if rows is None else upload(rows, device)
        if used is not None:
            parts, last = parts[:-1], parts[-1]
            self.head.pack(last if index is None else last[index], used if rows is None else used[rows])
        if len(self.chunks) > 1:
            parts = tuple(p if p.ndim < 3 else p.contiguous() for p in parts)  # `Piece.of` flattens them
        for step in range(self.steps):
            for piece, place in self.columns(step)[: len(parts)]:
                source = piece.of(parts)
                if index is None:
                    place.copy_(source, non_blocking=self.pinned)
                elif place.device == device:
                    torch.index_select(source, 0, index, out=place)
                else:
                    place.copy_(source.index_select(0, index), non_blocking=self.pinned)
        if self.pinned:  # one wait for all copies
            torch.accelerator.current_stream(device).synchronize()

    def read(self) -> tuple[Tensor, ...]:
        """The parts. Those that were cut into several chunks are joined in new memory."""
        columns: list[list[Tensor]] = [[] for _ in self.specs]
        for step in range(self.steps):
            for piece, place in self.columns(step):
                columns[piece.part].append(place)
        parts = []
        for chunks, (_, shape) in zip(columns, self.specs):
            if len(chunks) == 1:
                parts.append(chunks[0])
            else:
                parts.append(torch.cat([chunk.view(self.rows, -1) for chunk in chunks], 1).view(self.rows, *shape))
        return tuple(parts)
