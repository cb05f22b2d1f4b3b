"""A client of a TCP store that outlives a restart of its server."""

import contextlib
import datetime
import socket
import threading
import time
import uuid
from collections.abc import Callable
from typing import Any, TypeVar

import torch.distributed as dist

from gossip.network.transports.bounded_store import BoundedStore, call_store
from gossip.network.transports.deadlines import BackgroundCall
from gossip.network.transports.errors import PeerError

T = TypeVar("T")
RETRY_INTERVAL = 0.25  # seconds between two attempts to reach the server
JOURNAL_KEYS = 1024  # the maximum number of keys in each journal
PINNED_KEYS = (
    64  # the first keys are never evicted, as they name the process and its run; later ones are recent decisions
)
VOLATILE = "fleeting"  # keys with this suffix are never restored


def silence_limit(timeout: float) -> float:
    """Return the number of seconds without an answer after which an elastic run continues without its store.

    That is well before the timeout, because the other workers may be waiting for this one meanwhile.
    """
    return min(10.0, timeout / 4)


class ReconnectingStore(getattr(dist, "Store", object)):  # a torch may be built without stores
    """A store client that keeps a journal of what this process has written and read, and replays it to a restarted server.

    Missing values are restored, and appends and additions are repeated, so lists may get duplicates. While no server answers, a
    request waits for the timeout, and then raises a `PeerError`. A request from a daemon thread fails at once, as such threads
    poll.

    Attributes:
        client: the client of the current server. It keeps no journal, and fails permanently when that server ends.
        server: a unique id of the current server.
    """

    has_deadlines = True

    def __init__(self, host: str, port: int, timeout: float) -> None:
        super().__init__()
        self.port = port
        self._address = (host, port)
        self._name = f"The store at {host}:{port}"
        self._limit = timeout
        self._silence_limit = silence_limit(timeout)
        # The journals, indexed by store key.
        self._values: dict[str, str | bytes] = {}
        self._appended: dict[str, list[bytes]] = {}
        self._added: dict[str, int] = {}
        self._lock = threading.RLock()
        self._failure = ""  # why the server counts as lost; empty while it does not
        self._reconnecting: BackgroundCall | None = None
        self._last_attempt = 0.0  # the time at which reconnecting last failed
        self.client, self.server = self._connect()

    def is_reachable(self) -> bool:
        """Return whether a server answers now. This blocks only if the server has just stopped answering."""
        try:
            self._request_once(lambda client: client.check(["server"]))
        except RuntimeError:
            return False
        return True

    def _connect(self) -> tuple[BoundedStore, bytes]:
        """Connect to the server, and return a client and the server's id."""
        # The host of a stopped server accepts connections too, but only a running one closes them in reply. torch would try a
        # closed port for the whole timeout, and each attempt at a stopped server would cost a thread.
        with socket.create_connection(self._address, self._silence_limit) as probe:
            probe.shutdown(socket.SHUT_WR)
            with contextlib.suppress(ConnectionResetError):
                probe.recv(1)
        connect_timeout = datetime.timedelta(seconds=min(self._limit, 5.0))
        opened = call_store(lambda: dist.TCPStore(*self._address, timeout=connect_timeout), self._limit, self._name)
        opened.set_timeout(datetime.timedelta(seconds=self._limit))
        client = BoundedStore(opened, self._silence_limit)
        return client, client.compare_set("server", "", uuid.uuid4().hex)

    def _reconnect(self) -> None:
        """Try to reconnect, and replay the journal if the server is a new one. This runs in the background.

        Until it succeeds, all requests fail without using the client or changing the journal.
        """
        try:
            client, server = self._connect()
            if server != self.server:
                self._replay_journal(client)
        except OSError, RuntimeError:
            self._last_attempt = time.monotonic()
            return
        with self._lock:
            self.client = client
            self.server = server
            self._failure = ""

    def _replay_journal(self, client: BoundedStore) -> None:
        with self._lock:
            values = dict(self._values)
            appended = dict(self._appended)
            added = dict(self._added)
        # Values come first, as they hold decisions. Nobody makes one anew before the appends and counts show this process.
        for key, value in values.items():
            client.compare_set(key, "", value)
        for key, parts in appended.items():
            client.append(key, b"".join(parts))
        for key, amount in added.items():
            client.add(key, amount)

    def _request_once(self, request: Callable[[BoundedStore], T]) -> T:
        with self._lock:  # a request and its entry in the journal are one step, or a replay could miss it
            if self._failure:
                is_idle = self._reconnecting is None or self._reconnecting.ended
                if is_idle and time.monotonic() > self._last_attempt + RETRY_INTERVAL:
                    self._reconnecting = BackgroundCall(self._reconnect)
                raise PeerError(self._failure)
            try:
                return request(self.client)
            except RuntimeError as error:
                self._failure = str(error).partition("\n")[0] or "the connection has ended"
                raise

    def _request(self, request: Callable[[BoundedStore], T]) -> T:
        if threading.current_thread().daemon:
            return self._request_once(request)
        deadline = time.monotonic() + self._limit
        while True:
            try:
                return self._request_once(request)
            except RuntimeError as error:
                if time.monotonic() >= deadline:
                    raise PeerError(
                        f"{self._name} could not be reached for {self._limit:g} s. Workers need it to join and after a failure. "
                        "Check this host's network, or start `gossip-sgd store` at that address again."
                    ) from error
            time.sleep(RETRY_INTERVAL / 5)

    def _remember(self, journal: dict[str, Any], key: str, value: T) -> T:
        if not key.endswith(VOLATILE):
            journal[key] = value
        if len(journal) > JOURNAL_KEYS:
            del journal[list(journal)[PINNED_KEYS]]
        return value

    def set(self, key: str, value: str | bytes) -> None:
        def request(client: BoundedStore) -> None:
            client.set(key, value)
            self._remember(self._values, key, value)

        self._request(request)

    def get(self, key: str) -> bytes:
        return self._request(lambda client: self._remember(self._values, key, client.get(key)))

    def compare_set(self, key: str, expected_value: str | bytes, desired_value: str | bytes) -> bytes:
        def request(client: BoundedStore) -> bytes:
            return self._remember(self._values, key, client.compare_set(key, expected_value, desired_value))

        return self._request(request)

    def add(self, key: str, value: int) -> int:
        def request(client: BoundedStore) -> int:
            total = client.add(key, value)
            self._remember(self._added, key, self._added.get(key, 0) + value)
            return total

        return self._request(request)

    def append(self, key: str, value: str | bytes) -> None:
        data = value.encode() if isinstance(value, str) else bytes(value)

        def request(client: BoundedStore) -> None:
            client.append(key, data)
            self._remember(self._appended, key, [*self._appended.get(key, ()), data])

        self._request(request)

    def multi_set(self, keys: list[str], values: list[Any]) -> None:
        def request(client: BoundedStore) -> None:
            client.multi_set(keys, values)
            for key, value in zip(keys, values):
                self._remember(self._values, key, value)

        self._request(request)

    def multi_get(self, keys: list[str]) -> list[bytes]:
        self.wait(keys)
        return self._request(lambda client: client.multi_get(keys))

    def check(self, keys: list[str]) -> bool:
        return self._request(lambda client: client.check(keys))

    def wait(self, keys: list[str], timeout: datetime.timedelta | None = None) -> None:
        """Wait until all keys are set. This polls, because a blocking wait would lock the store against the other threads."""
        deadline = time.monotonic() + self._limit
        while not self.check(keys):
            if time.monotonic() > deadline:
                raise RuntimeError(f"nobody has set {', '.join(keys[:8])} within {self._limit:g} s")
            time.sleep(0.01)

    def delete_key(self, key: str) -> bool:
        with self._lock:
            for journal in (self._values, self._appended, self._added):
                journal.pop(key, None)
        return self._request(lambda client: client.delete_key(key))

    deleteKey = delete_key  # the name by which torch's own stores call it

    def clone(self) -> "ReconnectingStore":
        """Return this store itself, because threads can share it."""
        return self
