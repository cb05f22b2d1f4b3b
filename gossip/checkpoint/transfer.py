"""Moves nested state between ranks in chunks, without a serialised copy at either end."""

from collections.abc import Callable
from typing import Any, Protocol

import torch
from torch import Tensor

from gossip.checkpoint.lazy import (
    CHUNK,
    LazyTensor,
    Read,
    allocate_chunk,
    chain_reads,
    join_chunks,
    load_tensors,
    map_tensors,
)
from gossip.checkpoint.schema import CheckpointError
from gossip.checkpoint.writer import GivenUp
from gossip.network.serialization import decode, encode
from gossip.network.transports.transport import OutOfStep, PeerError, Transport
from graphs import Incompatible

_MARK = "gossip: lazy tensor"
_ERRORS = (GivenUp, FileNotFoundError, OSError, TypeError, Incompatible, CheckpointError, ValueError, RuntimeError)


class Group(Protocol):
    """The ranks that save or load together, such as a `Transport` or a `StoreGroup`."""

    @property
    def rank(self) -> int: ...

    def gather(self, item: Any, what: str, /) -> list[Any]: ...


class PackedValue:
    """A nested value, split into a small `skeleton` of plain types and the `size` bytes of its tensors, which `read` returns."""

    def __init__(self, value: Any) -> None:
        tensors: list[LazyTensor] = []
        self.size = 0

        def describe(tensor: Tensor | LazyTensor) -> Any:
            if not tensor.ndim:
                return load_tensors(tensor)
            lazy = LazyTensor.of(tensor)
            offset = self.size
            tensors.append(lazy)
            self.size += lazy.nbytes
            return _MARK, offset, lazy.shape, lazy.strides, lazy.dtype

        self.skeleton = map_tensors(describe, value)
        self.read = chain_reads(tensors)


def unpack(skeleton: Any, read: Read) -> Any:
    """Rebuild a nested value from the skeleton of a `PackedValue`, with lazy tensors whose bytes come from `read`."""

    def is_mark(value: Any) -> bool:
        return type(value) is tuple and len(value) == 5 and isinstance(value[0], str) and value[0] == _MARK

    return map_tensors(lambda mark: LazyTensor.at(read, *mark[1:]), skeleton, is_mark)


def to_plain_types(value: Any) -> Any:
    """Convert a nested value to the types that files and messages hold, with lazy tensors. Raise a TypeError for other types."""
    packed = PackedValue(value)
    return unpack(decode(encode(packed.skeleton)), packed.read)


class ChunkCache:
    """Reads ranges of bytes from sources that deliver whole chunks, and keeps the last chunk only."""

    def __init__(self) -> None:
        self._key: Any = None
        self._chunk = torch.empty(0, dtype=torch.uint8)

    def reader(self, fetch: Read, size: int) -> Read:
        """Return a function that reads byte ranges from a source of `size` bytes. Reading in order fetches each chunk once."""

        def read(start: int, stop: int) -> Tensor:
            pieces = []
            for first in range(start // CHUNK * CHUNK, stop, CHUNK):
                if self._key != (fetch, first):
                    self._key = (fetch, first)
                    self._chunk = fetch(first, min(first + CHUNK, size))
                pieces.append(self._chunk[max(0, start - first) : stop - first])
            return join_chunks(pieces)

        return read


def send_nested(
    transport: Transport, value: Any, source: int, target: int, what: str = "hand over a state", relayed: bool = False
) -> Any:
    """Send nested tensors and plain types from rank `source` to rank `target`, which returns them in CPU memory.

    All other ranks return None.

    Only these two ranks take part; at others the call returns at once. If `relayed`, the two need no connection to each other:
    all ranks make the call, and those between them pass the chunks on.
    """
    if relayed:
        route = transport.route(source, target)
        move = transport.relay_
    else:
        route = [source, target]
        move = transport.pass_
    if transport.rank not in route:
        return None
    if source == target:
        return load_tensors(to_plain_types(value))
    if transport.rank == source:
        packed = PackedValue(value)
        head = torch.frombuffer(encode(packed.skeleton), dtype=torch.uint8)
        move(torch.tensor([len(head), packed.size]), source, target, what)
        move(head, source, target, what)
        for start in range(0, packed.size, CHUNK):
            move(packed.read(start, min(start + CHUNK, packed.size)), source, target, what)
        return None

    def receive(start: int, stop: int) -> Tensor:
        return move(allocate_chunk(stop - start), source, target, what)

    length, size = move(torch.zeros(2, dtype=torch.int64), source, target, what).tolist()
    head = receive(0, length)
    if transport.rank == target:
        return load_tensors(unpack(decode(head.numpy().data), ChunkCache().reader(receive, size)))
    for start in range(0, size, CHUNK):
        receive(start, min(start + CHUNK, size))
    return None


def stream_to_rank_0(
    transport: Transport, values: list[Any], use: Callable[[list[list[Any]]], None], what: str
) -> None:
    """Call `use` at rank 0 with the values of all ranks, whose tensors are fetched when they are read. Collective.

    Every rank sees every request, so none waits longer than one chunk takes. An error of `use` is raised at all ranks.
    """
    packed = [PackedValue(value) for value in values]
    heads = transport.collect([(each.skeleton, each.size) for each in packed], what)
    cache = ChunkCache()

    def reader(rank: int, index: int, size: int) -> Read:
        def fetch(start: int, stop: int) -> Tensor:
            transport.deal([(rank, index, start, stop)] * transport.size, what)
            return transport.relay_(allocate_chunk(stop - start), rank, 0, what)

        if rank == 0:
            return packed[index].read
        return cache.reader(fetch, size)

    error = None
    if transport.rank == 0:
        remote = [
            [unpack(skeleton, reader(rank, index, size)) for index, (skeleton, size) in enumerate(head)]
            for rank, head in enumerate(heads)
        ]
        _, error = catch_error(lambda: use(remote))
    # The other ranks serve the requests of `fetch` here. Rank 0 arrives when `use` has ended, and its None ends the loop for all.
    while request := transport.deal([None] * transport.size, what):
        rank, index, start, stop = request
        if rank == transport.rank:
            transport.relay_(packed[index].read(start, stop), rank, 0, what)
        elif transport.rank in transport.route(rank, 0):
            transport.relay_(allocate_chunk(stop - start), rank, 0, what)
    raise_together(transport, error, what)


def catch_error[T](act: Callable[[], T]) -> tuple[T | None, Exception | None]:
    """Call `act`, and return (result, None) or (None, error). A connection error is raised, as it cannot be shared."""
    try:
        return act(), None
    except GivenUp as error:
        return None, error
    except PeerError, OutOfStep:
        raise
    except Exception as error:
        return None, error


def raise_together(group: Group, error: Exception | None, what: str) -> None:
    """Raise an error at every rank of a group if any rank passes one. Every rank must call it."""
    kind = next((i for i, kind in enumerate(_ERRORS) if isinstance(error, kind)), -1)
    reports = group.gather(None if error is None else (kind, str(error)), what)
    if error is not None:
        raise error
    for kind, text in filter(None, reports):
        raise _ERRORS[kind](text)
