"""The gloo groups of a transport, in which two processes connect when they first need each other.

gloo can connect a pair on its first use. But that use blocks until the peer makes one too, it does not notice if the peer has
died, and it needs the store. So each process has a listener, a port that a thread serves. In a handshake with the peer's
listener, a process sends its gloo addresses and gets the peer's. Then a thread at each end makes the first use. Neither depends
on what the peer's program is doing, so no order of first contacts can deadlock. A dead peer's port refuses connections at once.

What this assumes about gloo is listed in `gloo.py`.
"""

from __future__ import annotations

import contextlib
import datetime
import hashlib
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

from gossip.network.progress import RunProgress
from gossip.network.transports.addresses import interfaces
from gossip.network.transports.gloo import (
    NEVER,
    UNUSED_TAG,
    ForcedTimeout,
    address_keys,
    connects_lazily,
    make_group,
    published_addresses,
    use_pair_first,
    uses_libuv,
)
from gossip.network.transports.libuv import LibuvGroup
from gossip.network.transports.sockets import Sockets, check_file_limit, pack_address
from gossip.network.transports.waiter import wait_each

EXCHANGES, COLLECTIVES = range(2)  # the channels: one gloo group each
ADDRESS_BYTES = 96  # the address of a listener is padded to this length
_HANDSHAKE = struct.Struct("!16sBI")  # the name of the transport, the channel, the sender's rank
_LENGTH = struct.Struct("!H")
_READ_INTERVAL = 0.2  # seconds after which a read in a handshake checks whether the connections were closed
_SPARE_FILES = 8


class Channel:
    """One gloo group, with the state of its connections.

    Args:
        shared: gloo's devices, if this group shares them with another of the same ranks. The two then end together.

    Attributes:
        group: the gloo group, or None after `close`.
        connected: the peers to which the group has a connection.
        sockets: the sockets of these connections.
        addresses: the addresses that gloo has published, one for each network interface. A lazy group knows only its own.
    """

    def __init__(
        self, store: dist.Store, rank: int, size: int, timeout: float, lazy: bool, *, shared: Sequence[Any] = ()
    ) -> None:
        self.rank = rank
        self.size = size
        self.lazy = lazy
        self.sockets = Sockets()
        self._interface_count = len(interfaces())  # gloo connects each pair once per interface
        self._store = dist.HashStore() if lazy else store  # a lazy group gets its peers' addresses from `connect_peer`
        self._lock = threading.Lock()  # guards the next three attributes
        self._attempts: dict[int, Future[str]] = {}  # by peer
        self._running_attempts = 0
        self._aborted = False
        self._is_stalled: Callable[[float], bool] | None = None
        self.group: Any = make_group(self._store, rank, size, timeout, lazy, shared)
        self._connections_per_peer = self._interface_count * (2 if shared else 1)
        self.connected = set() if lazy else set(range(size)) - {rank}
        self._collectives: list[dist.Work] = []  # gloo's collectives that may still be running
        self._force_timeout = ForcedTimeout()
        self.addresses = published_addresses(self._store, [rank] if lazy else range(size))
        for address in self.addresses:
            self.sockets.add(address)
        self.sockets.close_on_exec()
        self._recognises_sockets = lazy or self.sockets.has_listener()
        if uses_libuv():
            self.group = LibuvGroup(self.group, store, self.sockets)

    def connect_peer(self, peer: int, addresses: list[bytes]) -> Future[str]:
        """Start to connect to a peer that has the given gloo addresses. The peer must be about to do the same.

        Returns:
            A future of the error's text, which is empty after a success. If both processes begin a handshake at once, each
            calls this twice, and gets the same future.
        """
        with self._lock:
            if peer not in self._attempts:
                if self._aborted:
                    raise ConnectionError("connection closed")
                self._running_attempts += 1
                for key, address in zip(address_keys([peer]), addresses):
                    self.sockets.add(address)  # before the connection exists, so that no fork can miss it
                    self._store.set(key, address)  # type: ignore[arg-type]
                self._attempts[peer] = Future()
                # The caller's thread stays free, as it must notice if the peer dies now.
                _start_thread(self._run_attempt, "gossip connects", [self.group], peer, self._attempts[peer])
            return self._attempts[peer]

    def _run_attempt(self, group_holder: list[Any], peer: int, attempt: Future[str]) -> None:
        """Connect to a peer in the thread of `connect_peer`. The group is in a list, so that the thread can drop it early."""
        failure = ""
        try:
            use_pair_first(group_holder[0], peer, self._interface_count)
            self.sockets.close_on_exec()
            self.connected.add(peer)
        except (AttributeError, RuntimeError) as error:  # AttributeError if the channel was already closed
            failure = str(error)
        # Count down first and read `_aborted` then. `_abort_group` sets that flag and reads the count under the same lock, so
        # at least one of the two forces the timeout, and neither does while a pair still connects.
        with self._lock:
            self._running_attempts -= 1
        if self._aborted:
            self._abort_group(group_holder[0])
        # Drop the group before the caller continues: a thread that frees it during interpreter exit would crash the process.
        group_holder.clear()
        attempt.set_result(failure)

    @property
    def broken(self) -> bool:
        """Whether a connection has ended, which shows as a socket that gloo closed. False if the sockets are not recognised."""
        # Read before the sockets are counted: a peer that connects in between must not seem to be missing.
        expected = len(self.connected) * self._connections_per_peer
        return self._recognises_sockets and self.sockets.count_connections() < expected

    def wait_each(self, works: Sequence[dist.Work], peers: Sequence[Collection[int]], timeout: float) -> Iterator[None]:
        """Yield once as each operation completes, or raise `RuntimeError`. `peers[i]` are the ranks that operation i needs."""
        is_stalled = self._is_stalled
        began: dict[int, float] = {}  # by position

        def find_failure(position: int) -> str:
            if is_stalled is not None and is_stalled(began.setdefault(position, time.perf_counter())):
                self.abort_connections()  # as gloo does at its own timeout
                return "No rank has taken a step in that time."
            return self._find_failure(peers[position])

        limit = datetime.timedelta(seconds=timeout) if is_stalled is None else NEVER
        return wait_each(works, limit, find_failure, keep_alive=self.group, cancel=self.abort_connections)

    def replace_timeout(self, is_stalled: Callable[[float], bool]) -> None:
        """Replace gloo's timeout, which cannot be extended: from now on, a wait fails once `is_stalled(start_time)` is true."""
        self._is_stalled = is_stalled
        self.group.set_timeout(NEVER)

    def wait(self, works: Sequence[dist.Work], peers: Sequence[Collection[int]], timeout: float) -> None:
        """Wait for all operations; see `wait_each`."""
        for _ in self.wait_each(works, peers, timeout):
            pass

    def start_collective(self, name: str, *buffers: list[Any]) -> dist.Work:
        """Start a collective of gloo, and return its handle."""
        work = getattr(self.group, name)(*buffers)
        running = [earlier for earlier in self._collectives.copy() if not earlier.is_completed()]
        self._collectives = [*running, work]
        return work

    def _wait_for_collective(self, work: dist.Work, peers: Collection[int]) -> None:
        """Wait for a collective of `start_collective`, and drop its handle, which would keep its buffers alive."""
        # gloo applies the timeout to each message, so the collective as a whole gets none.
        self.wait([work], [peers], 0)
        with contextlib.suppress(ValueError):
            self._collectives.remove(work)

    def _find_failure(self, peers: Collection[int]) -> str:
        """Return why the connection to one of `peers` has ended, or an empty string if none has."""
        group = self.group  # read once, as another thread may close the channel
        if group is None or self._aborted:
            return "connection closed"
        if isinstance(group, LibuvGroup):
            return "connection closed" if any(map(group.has_lost, peers)) else ""
        try:
            if self.broken:
                for peer in peers:  # gloo refuses any operation on a pair that it has closed
                    group.recv([torch.empty(1, device="cpu")], peer, UNUSED_TAG)
        except RuntimeError as error:
            return str(error)
        return ""

    def abort_connections(self) -> None:
        """End all connections, so that the waits at both ends fail at once."""
        self._abort_group(self.group)

    def close(self, abort: bool) -> None:
        """Release the group. With `abort`, end the connections now, even if messages are still in flight on them."""
        if abort or self.lazy:
            self.abort_connections()
        # Freeing the group blocks until its collectives have ended, so await them here, where a lost peer ends the wait.
        for work in self._collectives.copy():
            if not work.is_completed():
                with contextlib.suppress(RuntimeError):
                    self.wait([work], [()], 0)
        self.group = None
        self._collectives = []

    def _abort_group(self, group: Any) -> None:
        with self._lock:
            self._aborted = True
            running_attempts = self._running_attempts
        if isinstance(group, LibuvGroup):
            group.abort_connections()
            return
        self.sockets.shut_down()
        if group is not None and not running_attempts:  # otherwise the last `_run_attempt` calls this method again
            self._force_timeout(group, list(self.connected))

    def __del__(self) -> None:
        is_initialised = hasattr(self, "_force_timeout")
        if is_initialised and self.lazy and self.group is not None and not self._aborted:
            self._force_timeout(self.group, self.connected)


class Connections:
    """One process's channels to the other ranks of its transport, and the listener at which those ranks first contact it.

    Args:
        store: a store with only this transport's keys. It is needed until `set_listener_addresses`.
        name: the name of the transport, which is the same at all its ranks.
        rank, size: the rank of this process, and the number of ranks.
        timeout: the longest wait for a peer, in seconds.
        connect_timeout: the longest wait for the network to make a connection.

    Attributes:
        listener_address: "HOST PORT" of this process, padded; empty if all pairs are connected from the start.
    """

    def __init__(
        self, store: dist.Store, name: str, rank: int, size: int, timeout: float, connect_timeout: float
    ) -> None:
        self.rank = rank
        self.size = size
        self.timeout = timeout
        self.connect_timeout = connect_timeout
        self.closed = False
        self.listener_address = b""
        self._store = store
        self._name_digest = hashlib.blake2b(name.encode(), digest_size=16).digest()
        self._listener_addresses: Sequence[bytes] = ()
        self._listener_sockets = Sockets()  # so that forked children close their copies
        lazy = size > 1 and connects_lazily()
        stores = [dist.PrefixStore(f"channel {i}", store) for i in (EXCHANGES, COLLECTIVES)]
        self.channels = [Channel(each, rank, size, connect_timeout, lazy) for each in stores]
        # This sets the timeout of collectives. A connection keeps the timeout with which it was made.
        for channel in self.channels:
            channel.group.set_timeout(datetime.timedelta(seconds=timeout))
        if lazy:
            self._start_listener()

    def follow(self, progress: RunProgress) -> None:
        """Count the timeout of every wait from the last step of any rank."""
        connections = weakref.proxy(self)  # the channels must not keep their owner alive
        for channel in self.channels:
            channel.replace_timeout(lambda since: progress.is_quiet_for(connections.timeout, since))

    def _start_listener(self) -> None:
        """Listen at a free port of gloo's address, and publish the listener's address in the store."""
        family, (host, _, *scope) = self.channels[COLLECTIVES].sockets.find_listener()
        listener = socket.create_server((host, 0, *scope), family=family, backlog=2 * self.size + 16)
        self._listener_sockets.add(pack_address(listener.getsockname()))
        self._stop_listener = weakref.finalize(self, _shut_down_listener, listener, os.getpid())
        _start_thread(_accept_peers, "gossip listener", listener, weakref.ref(self))
        self.listener_address = f"{host} {listener.getsockname()[1]}".encode().ljust(ADDRESS_BYTES)
        self._store.set(_listener_key(self.rank), self.listener_address)  # type: ignore[arg-type]

    def set_listener_addresses(self, addresses: Sequence[bytes]) -> None:
        """Remember the `listener_address` of every rank, so that first contacts work even after the store has ended."""
        self._listener_addresses = addresses

    def connect(self, channel_index: int, peer: int) -> None:
        """Connect to a peer, unless it is connected already. This takes a few round trips, whatever the peer's program does.

        Raises:
            RuntimeError: the peer has ended or aborted its connections, or has not answered within the timeout.
        """
        channel = self.channels[channel_index]
        if peer in channel.connected:
            return
        if peer == self.rank or not 0 <= peer < self.size:
            raise ValueError(f"peer must be another rank from 0 to {self.size - 1}, got {peer}.")
        check_file_limit(
            _SPARE_FILES, f"Rank {self.rank} has {len(channel.connected)} neighbours so far, and the next needs"
        )
        deadline = time.monotonic() + self.timeout
        try:
            with socket.create_connection(self._look_up_listener(peer), self.connect_timeout) as connection:
                handshake = _HANDSHAKE.pack(self._name_digest, channel_index, self.rank)
                connection.sendall(handshake + _encode_addresses(channel.addresses))
                addresses = self._read_addresses(connection, len(channel.addresses), deadline)
                attempt = channel.connect_peer(peer, addresses)
                # The peer confirms with one byte once it is connected. If it dies, this read fails at once, whereas gloo
                # would keep waiting. So the attempt is awaited only afterwards.
                self._read_bytes(connection, 1, deadline)
            failure = attempt.result(max(0.0, deadline - time.monotonic()))
        except OSError as error:
            raise RuntimeError(f"The first contact with rank {peer} failed: {str(error) or 'timed out'}") from None
        if failure:
            raise RuntimeError(failure)

    def _answer_handshake(self, connection: socket.socket) -> None:
        """Answer a peer's `connect`. A client that does not identify itself as a rank of this transport is dropped."""
        deadline = time.monotonic() + self.timeout
        with connection, contextlib.suppress(OSError):
            name, channel_index, peer = _HANDSHAKE.unpack(self._read_bytes(connection, _HANDSHAKE.size, deadline))
            if name != self._name_digest or channel_index >= len(self.channels):
                return
            if peer >= self.size or peer == self.rank:
                return
            channel = self.channels[channel_index]
            addresses = self._read_addresses(connection, len(channel.addresses), deadline)
            # Send first: the attempt blocks until the peer has these addresses and makes its own.
            connection.sendall(_encode_addresses(channel.addresses))
            failure = channel.connect_peer(peer, addresses).result(self.timeout)
            if not failure:
                connection.sendall(b"!")

    def close(self, abort: bool) -> None:
        """Stop the listener and release the groups. With `abort`, end the connections now, even if messages are in flight."""
        self.closed = True
        if self.listener_address:
            self._stop_listener()
        for channel in self.channels:
            channel.close(abort)

    def _look_up_listener(self, peer: int) -> tuple[str, int]:
        if self._listener_addresses:
            address = self._listener_addresses[peer]
        else:
            self._store.wait([_listener_key(peer)], datetime.timedelta(seconds=self.timeout))
            address = self._store.get(_listener_key(peer))
        host, port = address.decode().split()
        return host, int(port)

    def _read_addresses(self, connection: socket.socket, count: int, deadline: float) -> list[bytes]:
        addresses = []
        for _ in range(count):
            (length,) = _LENGTH.unpack(self._read_bytes(connection, _LENGTH.size, deadline))
            addresses.append(self._read_bytes(connection, length, deadline))
        return addresses

    def _read_bytes(self, connection: socket.socket, count: int, deadline: float) -> bytes:
        data = b""
        connection.settimeout(_READ_INTERVAL)
        while len(data) < count:
            if self.closed:
                raise ConnectionError("connection closed by this process")
            try:
                received = connection.recv(count - len(data))
            except TimeoutError:
                if time.monotonic() > deadline:
                    raise
                continue
            if not received:
                raise ConnectionError("connection closed")
            data += received
        return data


def _listener_key(rank: int) -> str:
    """Return the store key under which a rank publishes its listener's address."""
    return f"door of {rank}"


def _accept_peers(listener: socket.socket, reference: weakref.ref[Connections]) -> None:
    """Accept connections until the listener shuts down. Each peer gets its own thread, as one may stall in its handshake."""
    with listener:
        while True:
            try:
                connection, _ = listener.accept()
            except ConnectionError:  # the peer has given up
                continue
            except OSError:  # the listener was shut down
                return
            connections = reference()
            if connections is None:
                connection.close()
                return
            _start_thread(connections._answer_handshake, "gossip answers", connection)
            del connections  # this thread must not keep the groups alive while it waits


def _shut_down_listener(listener: socket.socket, owner_pid: int) -> None:
    if os.getpid() == owner_pid:  # a forked child that exits must not shut down its parent's listener
        with contextlib.suppress(OSError):
            listener.shutdown(socket.SHUT_RDWR)


def _encode_addresses(addresses: list[bytes]) -> bytes:
    return b"".join(_LENGTH.pack(len(address)) + address for address in addresses)


def _start_thread(target: Callable[..., None], name: str, *args: object) -> None:
    threading.Thread(target=target, args=args, name=name, daemon=True).start()
