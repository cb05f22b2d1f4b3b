"""Imitates a multi-process run with threads: each block of workers gets a thread, and messages pass through queues."""

import copy
import queue
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import torch
from torch import Tensor

from gossip.network.placement import Placement
from gossip.testing.laws import Broken, expect

TIMEOUT = 20.0  # seconds
_ENDED = object()
Buffers = dict[int, list[Tensor]]


class PeerEnded(Broken):
    """Raised when a thread waits for a message from a thread that has already returned or failed."""


class ThreadTransport:
    """Implements the methods of `gossip.Transport` that a network uses, with queues between threads.

    Attributes:
        handed: the number of bytes that were sent.
        buffers: the addresses of all message buffers.
    """

    staged = True
    stretches = True

    def __init__(self, rank: int, queues: dict[tuple, queue.Queue], size: int) -> None:
        self.rank = rank
        self.size = size
        self.handed = 0
        self.buffers: set[int] = set()
        self._queues = queues
        self._incoming = deque[Buffers]()

    def prepare(self, outgoing: Buffers, incoming: Buffers, headers: bool = True) -> tuple[Buffers, Buffers]:
        return outgoing, incoming

    def start(self, batch: tuple[Buffers, Buffers], round: int) -> None:
        outgoing, incoming = batch
        for peer, buffers in outgoing.items():
            for buffer in buffers:
                expect(buffer.dtype == torch.uint8, f"a message buffer is {buffer.dtype}")
                self.handed += buffer.numel()
                self._queues["message", self.rank, peer].put(buffer.clone())
        self.buffers |= {buffer.data_ptr() for side in batch for buffers in side.values() for buffer in buffers}
        self._incoming.append(incoming)

    def finish(self, background: bool = False, on_header: Callable[[int], Any] | None = None) -> None:
        for peer, buffers in self._incoming.popleft().items():
            for buffer in buffers:
                got = self._get("message", peer)
                expect(
                    len(got) <= len(buffer),
                    f"rank {self.rank} expects {len(buffer)} bytes from {peer}, which sent {len(got)}",
                )
                buffer[: len(got)].copy_(got)
            if on_header is not None:
                on_header(peer)

    def note_staging(self, reason: str) -> None:
        """Do nothing, because threads never use NCCL."""

    def wait(self, future: Any, round: int) -> None:
        future.result(timeout=TIMEOUT)

    def gather(self, item: Any, what: str = "gather") -> list[Any]:
        for peer in range(self.size):
            self._queues["item", self.rank, peer].put(copy.deepcopy(item))
        return [self._get("item", peer) for peer in range(self.size)]

    def sum_(self, x: Tensor, what: str = "sum", *, checked: bool = True) -> Tensor:
        first, *others = self.gather(x)
        return x.copy_(sum(others, first))

    def sum_later(self, x: Tensor, what: str, round: int) -> Callable[[], Tensor]:
        self.sum_(x)
        return lambda: x

    def _get(self, kind: str, peer: int) -> Any:
        try:
            item = self._queues[kind, peer, self.rank].get(timeout=TIMEOUT)
        except queue.Empty:
            raise Broken(f"rank {self.rank} has waited {TIMEOUT:g} s for rank {peer}") from None
        if item is _ENDED:
            raise PeerEnded(f"rank {self.rank} waits for a message that rank {peer} never sends")
        return item


def in_threads(blocks: Sequence[Sequence[int]], function: Callable[[Placement, Any], Any]) -> list[Any]:
    """Run `function(placement, transport)` for each block of workers in its own thread, and return the results by rank."""
    size = len(blocks)
    queues: dict[tuple, queue.Queue] = {
        (kind, i, j): queue.Queue() for kind in ("message", "item") for i in range(size) for j in range(size)
    }

    def run(rank: int) -> Any:
        try:
            transport = ThreadTransport(rank, queues, size) if size > 1 else None
            return function(Placement(tuple(map(tuple, blocks)), rank), transport)
        finally:
            for (_, sender, _), outgoing in queues.items():
                if sender == rank:
                    outgoing.put(_ENDED)

    with ThreadPoolExecutor(size) as pool:
        futures = [pool.submit(run, rank) for rank in range(size)]
    errors = [error for future in futures if (error := future.exception()) is not None]
    if errors:
        # A `PeerEnded` is only a consequence of another thread's error, so any other error is raised first.
        raise min(errors, key=lambda error: isinstance(error, PeerEnded))
    return [future.result() for future in futures]
