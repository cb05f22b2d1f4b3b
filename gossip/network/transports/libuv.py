"""Gives gloo's libuv transport, which torch uses on macOS and Windows, the behaviour of its transport on Linux.

libuv breaks assumptions 5 to 7 of `gloo.py`:

- A receive must have exactly the length of its send. So each message is preceded by its length. A thread waits for that and then
  posts the receive, so the message arrives even while the receiver computes.
- A connection that ends fails no operation, although gloo closes its socket. So a wait watches the peer's sockets.
- A timeout closes nothing. So it shuts the sockets down.

Nothing interrupts a wait in gloo. The thread of a failed operation therefore keeps waiting, and keeps its buffer, until the
process ends. That also protects gloo, which may abort the process if the buffer of an unfinished operation is freed.

The tests imitate these rules on Linux. Under them, lockstep runs give the same models as without them, live runs end in
consensus, and a dead worker is noticed without waiting for the timeout.
"""

from __future__ import annotations

import datetime
import itertools
import json
import queue
import time
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from gossip.network.transports.gloo import NEVER
from gossip.network.transports.sockets import Sockets
from gossip.network.transports.waiter import CHECK_INTERVAL, GRACE, Waitable, start_waiting

_DATA_TAGS = range(7 << 28, 15 << 27)  # above the tags of the tree, and below those that `gloo.py` reserves


class LibuvGroup:
    """A gloo group whose `send` and `recv` behave as on Linux. Its other methods are the group's own. All ranks must create one.

    Args:
        group: a gloo group in which all pairs are connected.
        store: the group's store.
        sockets: the group's sockets.
    """

    def __init__(self, group: Any, store: dist.Store, sockets: Sockets) -> None:
        self._group = group
        self._sockets = sockets
        self._connections = _find_connections_by_peer(store, sockets, group.rank(), group.size())
        self._lost: set[int] = set()
        self._aborted = False
        self._message_numbers = itertools.count()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._group, name)

    def send(self, tensors: list[Tensor], peer: int, tag: int) -> Transfer:
        """Start to send one contiguous tensor."""
        self._check_open(peer)
        (data,) = tensors
        # The data get a tag of their own, because the peer's threads may post their receives in any order.
        data_tag = _DATA_TAGS[next(self._message_numbers) % len(_DATA_TAGS)]
        prefix = torch.tensor([data.nbytes, data_tag], dtype=torch.int64, device="cpu")
        works = [self._group.send([prefix], peer, tag)]
        if data.nbytes:
            works.append(self._group.send([data], peer, data_tag))
        return self._start(_Send(works), peer)

    def recv(self, tensors: list[Tensor], peer: int, tag: int) -> Transfer:
        """Start to receive a message into the beginning of one contiguous tensor."""
        self._check_open(peer)
        (buffer,) = tensors
        prefix = torch.empty(2, dtype=torch.int64, device="cpu")
        work = self._group.recv([prefix], peer, tag)
        return self._start(_Receive(self._group, peer, work, prefix, buffer), peer)

    def _start(self, operation: Waitable, peer: int) -> Transfer:
        reports = start_waiting([operation], NEVER, keep_alive=self._group, cancel=self._sockets.shut_down)
        return Transfer(self, peer, reports)

    def _check_open(self, peer: int) -> None:
        if self._aborted or peer in self._lost:
            raise RuntimeError("connection closed")

    def has_lost(self, peer: int) -> bool:
        """Return whether a connection to the peer has ended."""
        if self._aborted or not self._connections[peer] <= self._sockets.list_connections():
            self._lost.add(peer)
        return peer in self._lost

    def abort_connections(self) -> None:
        """End all connections, so that the waits at both ends fail."""
        self._aborted = True
        self._sockets.shut_down()


class Transfer:
    """The handle of a send or receive of a `LibuvGroup`."""

    def __init__(self, group: LibuvGroup, peer: int, reports: queue.SimpleQueue[str | None]) -> None:
        self._group = group
        self._peer = peer
        self._reports = reports

    def is_completed(self) -> bool:
        """Return whether gloo has ended the operation."""
        return not self._reports.empty()

    def wait(self, timeout: datetime.timedelta) -> None:
        """Wait for the operation. Raise `RuntimeError` if its connection ends, or after the timeout."""
        seconds = timeout.total_seconds()
        deadline = time.monotonic() + seconds
        while not self._completes_within(min(seconds, CHECK_INTERVAL)):
            if self._group.has_lost(self._peer):
                if not self._completes_within(GRACE):  # the message may have arrived just before
                    raise RuntimeError("connection closed")
            elif time.monotonic() >= deadline:
                self._group.abort_connections()
                raise RuntimeError(f"Timed out after {seconds:g} s")

    def _completes_within(self, seconds: float) -> bool:
        try:
            failure = self._reports.get(timeout=seconds)
        except queue.Empty:
            return False
        self._reports.put(failure)  # for later calls
        if failure is not None:
            raise RuntimeError(failure)
        return True


class _Send(NamedTuple):
    works: list[dist.Work]

    def wait(self, timeout: datetime.timedelta) -> None:
        for work in self.works:
            work.wait(timeout)


class _Receive(NamedTuple):
    group: Any
    peer: int
    prefix_work: dist.Work
    prefix: Tensor  # the length and the tag of the data
    buffer: Tensor

    def wait(self, timeout: datetime.timedelta) -> None:
        self.prefix_work.wait(timeout)
        length, data_tag = self.prefix.tolist()
        buffer = self.buffer
        if not 0 <= length <= buffer.nbytes:
            raise RuntimeError(f"Expected a message of at most {buffer.nbytes:,} bytes, but got one of {length:,}")
        if length < buffer.nbytes:
            buffer = buffer.view(-1).view(torch.uint8)[:length]
        if length:
            self.group.recv([buffer], self.peer, data_tag).wait(timeout)


def _find_connections_by_peer(store: dist.Store, sockets: Sockets, rank: int, size: int) -> list[set[str]]:
    """Return the connections that this rank shares with each rank.

    An accepted socket does not tell which rank has connected, so the ranks compare their lists. A set is empty if the sockets
    cannot be listed, as on Windows, or if the network translates addresses. Only a timeout then reveals the loss of that rank.
    """
    own = sockets.list_connections()
    keys = [f"connections of {other}" for other in range(size)]
    store.set(keys[rank], json.dumps(sorted(own)))
    store.wait(keys)
    return [own.intersection(json.loads(listed)) for listed in store.multi_get(keys)]
