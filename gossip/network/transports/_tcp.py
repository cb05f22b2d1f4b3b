"""Plain TCP connections between two processes, which carry the messages of the live clock.

gloo makes a handshake for each message, which waits behind the models on a slow link. It also cannot tell a message that arrives
slowly from one that does not arrive.
"""

import contextlib
import logging
import os
import secrets
import socket
import struct
import sys
import threading
import time
from collections import deque

from gossip.network.transports.addresses import address, listen_at, unreachable_advice
from gossip.network.transports.sockets import Sockets, pack_address
from gossip.network.transports.watched_store import CONNECT_TIMEOUT, WatchedStore

log = logging.getLogger("gossip")
KEEPALIVE_SECONDS = 60  # so that a router does not forget a connection that is idle for long
_IS_POSIX = sys.platform != "win32"
_NO_SIGNAL = getattr(socket, "MSG_NOSIGNAL", 0)
_WHOLE = (
    socket.MSG_WAITALL if _IS_POSIX else 0
)  # a large message then takes the interpreter's lock once, not per packet


class _Socket(socket.socket):
    """A socket that stays open as long as any thread can use its descriptor."""

    def __del__(self) -> None:
        self.close()


class Connection:
    """A stream of bytes in each direction. Any thread may send, without waiting, and one thread receives.

    Args:
        sock: a connected socket, which this object takes over.
        patience: the seconds after which `receive_some` and `wait_until_sent` return.
        sockets: the set that keeps the socket out of forked children.

    Attributes:
        received: the number of bytes that have arrived.
    """

    def __init__(self, sock: socket.socket, patience: float, sockets: Sockets) -> None:
        self.received = 0
        self._patience = patience
        self._sockets = sockets
        self._socket = _Socket(fileno=sock.detach())
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        if hasattr(socket, "TCP_KEEPIDLE"):
            self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEPALIVE_SECONDS)
        if _IS_POSIX:  # Python's own timeout would make the socket non-blocking
            self._socket.setblocking(True)
            limit = struct.pack("ll", *divmod(max(1000, round(patience * 1e6)), 10**6))
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, limit)
        else:
            self._socket.settimeout(patience)
        self._lock = threading.Condition(threading.Lock())  # guards the backlog
        self._backlog: deque[memoryview] = deque()  # a thread sends it, and runs while it is not empty
        self._is_receiving = True

    def send(self, *parts: memoryview) -> None:
        """Start to send the bytes of `parts`, which must not change until `has_sent`. Only the receiver reports a failure."""
        with self._lock:
            if self._backlog:
                self._backlog.extend(parts)
                return
            try:
                self._begin_sending(parts)
            except OSError:
                self.close()
            except BaseException:  # After Ctrl-C, the peer would take the next message for the rest of this one.
                self._backlog.clear()
                self.close()
                raise

    def _begin_sending(self, parts: tuple[memoryview, ...]) -> None:
        """Hand the system as many bytes as it takes at once, and leave the others to a thread."""
        taken = 0
        if _IS_POSIX:
            with contextlib.suppress(BlockingIOError):
                taken = self._socket.sendmsg(parts, (), socket.MSG_DONTWAIT | _NO_SIGNAL)
        for part in parts:
            if taken < len(part):
                self._backlog.append(part[taken:])
            taken = max(0, taken - len(part))
        if self._backlog:
            threading.Thread(target=self._send_backlog, name="gossip sends", daemon=True).start()

    def _send_backlog(self) -> None:
        with self._lock:
            while self._backlog:
                self._send_unlocked(self._backlog[0])
                self._backlog.popleft()
            self._lock.notify_all()

    def _send_unlocked(self, part: memoryview) -> None:
        self._lock.release()
        try:
            while part:
                with contextlib.suppress(TimeoutError):  # The caller decides how long to wait, and then closes.
                    part = part[self._socket.send(part, _NO_SIGNAL) :]
        except OSError:
            self.close()
        finally:
            self._lock.acquire()

    @property
    def has_sent(self) -> bool:
        """Whether the system has taken all bytes, or the connection has ended."""
        return not self._backlog

    def wait_until_sent(self) -> bool:
        """Wait a while for `has_sent`, and return it."""
        with self._lock:
            return self._lock.wait_for(lambda: self.has_sent, self._patience)

    def receive_some(self, buffer: memoryview) -> int:
        """Wait a while for the next bytes to fill `buffer`, and return how many have arrived.

        Raises:
            OSError: the connection has ended.
        """
        try:
            count = self._socket.recv_into(buffer, 0, _WHOLE)
        except (BlockingIOError, TimeoutError):
            if self._is_receiving:
                return 0
            count = 0
        if not count:
            raise ConnectionError("connection closed")
        self.received += count
        return count

    def close(self) -> None:
        """End the connection, and with it the waits at both ends."""
        self._is_receiving = False
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)

    def stop_receiving(self) -> None:
        """End the waits of `receive_some`. Sending remains possible."""
        self._is_receiving = False
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RD)


def connect_pair(store: WatchedStore, listens: bool, count: int, patience: float) -> list[Connection]:
    """Make `count` connections to the other process that uses this store. The one that `listens` uses gloo's interface.

    Raises:
        RuntimeError, OSError: the other process has not come, or cannot be reached.
    """
    if listens and os.environ.get("GLOO_DEVICE_TRANSPORT") == "TCP_TLS":
        log.warning(
            "GLOO_DEVICE_TRANSPORT=TCP_TLS does not apply to the live clock, whose exchanges are not encrypted."
        )
    sockets = Sockets()
    with contextlib.ExitStack() as opened:
        connect = _accept if listens else _dial
        return [Connection(sock, patience, sockets) for sock in connect(store, count, sockets, opened)]


def _accept(store: WatchedStore, count: int, sockets: Sockets, opened: contextlib.ExitStack) -> list[socket.socket]:
    """Publish an address and a token, and accept the clients that send that token and their position."""
    listener = opened.enter_context(listen_at(address(), backlog=count + 8))
    sockets.add(pack_address(listener.getsockname()))
    host, port, *_ = listener.getsockname()
    token = secrets.token_hex(16)
    store.set("address", f"{host} {port} {token}")
    store.wait(["dials"])
    timeout = min(store.limit, CONNECT_TIMEOUT)
    deadline = time.monotonic() + timeout
    greetings = [_make_greeting(token, position) for position in range(count)]
    clients: dict[bytes, socket.socket] = {}
    listener.settimeout(min(0.1, timeout))
    while not clients.keys() >= set(greetings):
        try:
            client = opened.enter_context(listener.accept()[0])
        except (TimeoutError, ConnectionError):
            if reason := store.failure():
                raise RuntimeError(reason) from None
        else:
            clients.setdefault(_read_greeting(client, len(greetings[0]), timeout / 2), client)
        if time.monotonic() > deadline and not clients.keys() >= set(greetings):
            raise RuntimeError(f"it has not connected to {host} within {timeout:g} s. {unreachable_advice(host)}")
    return [clients[greeting] for greeting in greetings]


def _dial(store: WatchedStore, count: int, sockets: Sockets, opened: contextlib.ExitStack) -> list[socket.socket]:
    host, port, token = store.get("address").decode().split()
    sockets.add(pack_address((host, int(port))))
    store.set("dials", "")
    connected = []
    for position in range(count):
        try:
            sock = opened.enter_context(socket.create_connection((host, int(port)), min(store.limit, CONNECT_TIMEOUT)))
            sock.sendall(_make_greeting(token, position))
        except OSError as error:
            raise RuntimeError(
                f"it has ended, or is not reachable at {host} ({error}). {unreachable_advice(host)}"
            ) from error
        connected.append(sock)
    return connected


def _make_greeting(token: str, position: int) -> bytes:
    return token.encode() + bytes([position])


def _read_greeting(client: socket.socket, length: int, timeout: float) -> bytes:
    """Return a client's first `length` bytes, or fewer if it ends or falls silent."""
    greeting = b""
    client.settimeout(timeout)
    with contextlib.suppress(OSError):
        while len(greeting) < length and (more := client.recv(length - len(greeting))):
            greeting += more
    return greeting
