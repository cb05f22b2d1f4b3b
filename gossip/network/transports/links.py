"""The gloo groups of a transport, in which two processes connect when they first need each other.

gloo can connect a pair on its first use. But that use blocks until the peer makes one too, it does not notice if the peer has
died, and it needs the store. So each process has a *door*: a port at which a thread answers. To connect, a process tells the
peer's door its gloo address and gets the peer's. Then a thread at each end makes the first use. Neither depends on what the
peer's program is doing, so no order of first contacts can deadlock. A dead peer's door refuses at once.

What this assumes about gloo is listed in `gloo.py`.
"""

from __future__ import annotations

import contextlib
import datetime
import functools
import hashlib
import math
import os
import socket
import struct
import threading
import time
import weakref
from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import Future
from typing import Any

import torch
import torch.distributed as dist

from gossip.network.transports.addresses import interfaces
from gossip.network.transports.gloo import (
    UNUSED_TAG,
    TimeOut,
    address_keys,
    connects_lazily,
    make_group,
    published_addresses,
    use_pair_first,
)
from gossip.network.transports.sockets import Sockets, descriptors, packed
from gossip.network.transports.waiter import each_completed

EXCHANGES, COLLECTIVES = range(2)  # the channels: one gloo group each
DOOR_BYTES = 96  # of a door's description
_GREETING = struct.Struct("!16sBI")  # the name of the transport, the channel, the sender's rank
_LENGTH = struct.Struct("!H")
_SLICE = 0.2  # seconds after which a wait at a door looks whether the links were closed
_SPARE_FILES = 8


class Channel:
    """One gloo group.

    Attributes:
        group: None after `close`.
        connected: the peers to which it has a connection.
        sockets: of these connections.
    """

    def __init__(self, store: Any, rank: int, size: int, timeout: float, lazy: bool) -> None:
        self.rank, self.size, self.lazy, self.sockets = rank, size, lazy, Sockets()
        self._interfaces = range(len(interfaces()))  # gloo connects each pair once by each
        self._store = dist.HashStore() if lazy else store  # a lazy group gets its peers' addresses from `join`
        self._joins: dict[int, Future] = {}
        self._lock = threading.Lock()
        self._connecting, self._hung_up = 0, False
        self.group: Any = make_group(self._store, rank, size, timeout, lazy)
        self.connected = set() if lazy else set(range(size)) - {rank}
        self._collectives: list[Any] = []  # of gloo, which may be running
        self._time_out = TimeOut()
        ranks = [rank] if lazy else range(size)
        self.records = published_addresses(self._store, ranks)
        for record in self.records:
            self.sockets.add(record)
        self.sockets.close_on_exec()
        self._sees_sockets = lazy or self.sockets.listens()

    def join(self, peer: int, records: list[bytes]) -> Future:
        """Connect to a peer that has these gloo addresses, and is about to do the same. A second call joins the first."""
        with self._lock:
            if peer not in self._joins:
                if self._hung_up:
                    raise ConnectionError("connection closed")
                self._connecting += 1
                for key, record in zip(address_keys([peer]), records):
                    self.sockets.add(record)  # before the connection exists, so that no fork can miss it
                    self._store.set(key, record)  # type: ignore[arg-type]
                self._joins[peer] = Future()
                # not in the caller's thread, which must notice if the peer dies now
                _start(self._use_first, "gossip connects", [self.group], peer, self._joins[peer])
            return self._joins[peer]

    def _use_first(self, held: list[Any], peer: int, joined: Future) -> None:
        failure = ""
        try:
            use_pair_first(held[0], peer, len(self._interfaces))
            self.sockets.close_on_exec()
            self.connected.add(peer)
        except (AttributeError, RuntimeError) as error:  # the first, if the channel was closed before
            failure = str(error)
        # Count down first and look at `_hung_up` then. `_end` sets that flag and reads the count under the same lock, so at
        # least one of the two lets the group time out, and neither does while a pair still connects.
        with self._lock:
            self._connecting -= 1
        if self._hung_up:
            self._end(held[0])
        held.clear()  # before anybody goes on: a thread that frees a group while the interpreter ends would crash it
        joined.set_result(failure)

    @property
    def broken(self) -> bool:
        """Whether a connection has ended. gloo closes its socket then. False if the sockets cannot be recognised."""
        expected = len(self.connected) * len(self._interfaces)
        return self._sees_sockets and self.sockets.connections() < expected

    def each_completed(self, works: Sequence[Any], peers: Sequence[Collection[int]], timeout: float) -> Iterator[None]:
        """Yield once for each operation when it is complete, or raise a RuntimeError. `peers`: those that each one needs."""
        bound = datetime.timedelta(seconds=timeout)
        return each_completed(works, bound, lambda position: self._why_ended(peers[position]), self.group, self.hang_up)

    def wait(self, works: Sequence[Any], peers: Sequence[Collection[int]], timeout: float) -> None:
        """Wait for all of `each_completed`."""
        for _ in self.each_completed(works, peers, timeout):
            pass

    def start(self, collective: str, *buffers: Any) -> Any:
        """Start a collective of gloo, and return its handle."""
        work = getattr(self.group, collective)(*buffers)
        self._collectives = [*(each for each in self._collectives if not each.is_completed()), work]
        return work

    def _why_ended(self, peers: Collection[int]) -> str:
        if (group := self.group) is None or self._hung_up:
            return "connection closed"
        try:
            for peer in peers if self.broken else ():  # gloo refuses any operation on a pair that it has closed
                group.recv([torch.empty(1, device="cpu")], peer, UNUSED_TAG)
        except RuntimeError as error:
            return str(error)
        return ""

    def hang_up(self) -> None:
        """End all connections, so that the waits at both ends fail at once."""
        self._end(self.group)

    def close(self, abort: bool) -> None:
        """Drop the group. `abort`: end the connections now, even if messages in flight still hold them."""
        if abort or self.lazy:
            self.hang_up()
        # To free the group would wait for them.
        for work in (each for each in self._collectives if not each.is_completed()):
            with contextlib.suppress(RuntimeError):
                self.wait([work], [()], 0)
        self.group, self._collectives = None, []

    def _end(self, group: Any) -> None:
        with self._lock:
            self._hung_up, connecting = True, self._connecting
        self.sockets.shut_down()
        if group is not None and not connecting:  # otherwise the last thread that connects comes here again
            self._time_out(group, list(self.connected))

    def __del__(self) -> None:
        if hasattr(self, "_time_out") and self.lazy and self.group is not None and not self._hung_up:
            self._time_out(self.group, self.connected)


class Links:
    """The channels of one process to the others of its transport.

    Args:
        store: has keys of this transport only. It is needed until `learn_doors`.
        name: of the transport, the same at all its ranks.
        rank, size: this process, and the number of all.
        timeout: the longest wait for a peer, in seconds.
        connecting: the longest wait for the network to make a connection.

    Attributes:
        door: the description of this process's door for `learn_doors`; empty if all pairs are connected from the start.
    """

    def __init__(self, store: Any, name: str, rank: int, size: int, timeout: float, connecting: float) -> None:
        self.rank, self.size, self.timeout, self.connecting = rank, size, timeout, connecting
        self.closed, self.door = False, b""
        self._store, self._name = store, hashlib.blake2b(name.encode(), digest_size=16).digest()
        self._doors: Sequence[bytes] = ()
        self._own = Sockets()
        lazy = size > 1 and connects_lazily()
        stores = [dist.PrefixStore(f"channel {i}", store) for i in (EXCHANGES, COLLECTIVES)]
        self.channels = [Channel(each, rank, size, connecting, lazy) for each in stores]
        for channel in self.channels:  # of the collectives; a connection keeps the timeout with which it was made
            channel.group.set_timeout(datetime.timedelta(seconds=timeout))
        if lazy:
            family, (host, _, *scope) = self.channels[COLLECTIVES].sockets.listener()
            server = socket.create_server((host, 0, *scope), family=family, backlog=2 * size + 16)
            self._own.add(packed(server.getsockname()))
            self._close_door = weakref.finalize(self, _shut, server, os.getpid())
            _start(_answer_all, "gossip door", server, weakref.ref(self))
            self.door = f"{host} {server.getsockname()[1]}".encode().ljust(DOOR_BYTES)
            store.set(f"door of {rank}", self.door)

    def learn_doors(self, doors: Sequence[bytes]) -> None:
        """Take the `door` of every rank. From now on, a first contact works without the store, which may end."""
        self._doors = doors

    def connect(self, channel: int, peer: int) -> None:
        """Connect to a peer, unless that is done. It takes a few round trips, whatever the peer's program is doing.

        Raises:
            RuntimeError: the peer has ended or hung up, or has not answered within the timeout.
        """
        own = self.channels[channel]
        if peer in own.connected:
            return
        if peer == self.rank or not 0 <= peer < self.size:
            raise ValueError(f"Rank {peer} is none of the other ranks of {self.size}.")
        refuse_files(_SPARE_FILES, f"Rank {self.rank} has {len(own.connected)} neighbours so far, and the next needs")
        deadline = time.monotonic() + self.timeout
        try:
            with socket.create_connection(self._door_of(peer), self.connecting) as line:
                # The peer sends its addresses before it joins, as its first use blocks until this side has them and joins too.
                line.sendall(_GREETING.pack(self._name, channel, self.rank) + _framed(own.records))
                joined = own.join(peer, self._read_records(line, len(own.records), deadline))
                self._read(line, 1, deadline)  # which the peer sends once it is connected
            failure = joined.result(max(0.0, deadline - time.monotonic()))
        except OSError as error:
            raise RuntimeError(f"The first contact with rank {peer} failed: {str(error) or 'timed out'}") from None
        if failure:
            raise RuntimeError(failure)

    def close(self, abort: bool) -> None:
        """Drop the groups. `abort`: end the connections now, even if messages in flight still hold them."""
        self.closed = True
        if self.door:
            self._close_door()
        for channel in self.channels:
            channel.close(abort)

    def _door_of(self, peer: int) -> tuple[str, int]:
        if not self._doors:
            self._store.wait([f"door of {peer}"], datetime.timedelta(seconds=self.timeout))
        host, port = (self._doors[peer] if self._doors else self._store.get(f"door of {peer}")).decode().split()
        return host, int(port)

    def _answer(self, line: socket.socket) -> None:
        """The other side of `connect`. Whoever does not greet as a rank of this transport is dropped."""
        deadline = time.monotonic() + self.timeout
        with line, contextlib.suppress(OSError):
            name, channel, peer = _GREETING.unpack(self._read(line, _GREETING.size, deadline))
            if name != self._name or channel >= len(self.channels) or peer >= self.size or peer == self.rank:
                return
            own = self.channels[channel]
            records = self._read_records(line, len(own.records), deadline)
            line.sendall(_framed(own.records))
            if not own.join(peer, records).result(self.timeout):
                line.sendall(b"!")

    def _read_records(self, line: socket.socket, count: int, deadline: float) -> list[bytes]:
        read = functools.partial(self._read, line, deadline=deadline)
        return [read(*_LENGTH.unpack(read(_LENGTH.size))) for _ in range(count)]

    def _read(self, line: socket.socket, count: int, deadline: float) -> bytes:
        data = b""
        line.settimeout(_SLICE)
        while len(data) < count:
            try:
                more = b"" if self.closed else line.recv(count - len(data))
            except TimeoutError:
                if time.monotonic() > deadline:
                    raise
                continue
            if not more:
                raise ConnectionError("connection closed")
            data += more
        return data


def _answer_all(server: socket.socket, reference: weakref.ref[Links]) -> None:
    """The thread of a door. It holds no group, and answers each caller in another thread, as one may be stopped."""
    with server:
        while True:
            try:
                line, _ = server.accept()
            except ConnectionError:  # the caller has given up
                continue
            except OSError:  # the door was shut
                return None
            if (links := reference()) is None:
                return line.close()
            _start(links._answer, "gossip answers", line)
            del links


def _shut(server: socket.socket, owner: int) -> None:
    if os.getpid() == owner:  # and not a forked child that ends
        with contextlib.suppress(OSError):
            server.shutdown(socket.SHUT_RDWR)


def _framed(records: list[bytes]) -> bytes:
    return b"".join(_LENGTH.pack(len(record)) + record for record in records)


def _start(target: Callable[..., None], name: str, *args: Any) -> None:
    threading.Thread(target=target, args=args, name=name, daemon=True).start()


def lacks_files(more: int) -> bool:
    """Whether the limit of open files does not allow so many more."""
    return len(descriptors()) + more > _file_limit() > 0


def _file_limit() -> int:
    """The limit of open files; not positive if there is none."""
    try:
        import resource
    except ImportError:
        return 0
    return resource.getrlimit(resource.RLIMIT_NOFILE)[0]


def refuse_files(more: int, who_needs: str) -> None:
    """Refuse a limit of open files that does not allow so many more: gloo would end the process without a message."""
    if lacks_files(more):
        needed, limit = len(descriptors()) + more, _file_limit()
        raise OSError(
            f"{who_needs} about {needed} open files, and `ulimit -n` allows {limit}. Each connection is one. Raise the "
            f"limit by `ulimit -n {max(4096, 1 << math.ceil(math.log2(2 * needed)))}`, or start fewer processes (launch=here or "
            "blocks)."
        )
