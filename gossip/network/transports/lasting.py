"""A client of a TCP store that outlives a restart of its server."""

import contextlib
import datetime
import socket
import threading
import time
import uuid
from collections.abc import Callable
from typing import Any

import torch.distributed as dist

from gossip.network.transports.bounded import BoundedStore, call_store
from gossip.network.transports.deadlines import Call
from gossip.network.transports.errors import PeerError

RETRY = 0.25  # seconds between two attempts to reach the server
FIRST, REMEMBERED = 64, 1024  # keys: the first name the process and its run, and the last its recent decisions
FLEETING = "fleeting"  # the end of a key that is never restored


def patience(timeout: float) -> float:
    """The seconds of silence after which an elastic run goes on without its store.

    That is well before the timeout, because the other workers may be waiting for this one meanwhile.
    """
    return min(10.0, timeout / 4)


class LastingStore(getattr(dist, "Store", object)):  # a torch may be built without stores
    """Remembers what this process has written and read, and restores that when it finds a new server.

    Values are restored where they are missing, and what was appended or added is so again. So lists may get duplicates. While
    no server answers, a request waits for the timeout, and then raises a `PeerError`. One of a daemon thread fails at once, as
    such threads poll.

    Attributes:
        client: of the present server. It remembers nothing, and fails for good when that server ends.
        server: names the present server.
    """

    has_deadlines = True

    def __init__(self, host: str, port: int, timeout: float) -> None:
        super().__init__()
        self._address, self._limit, self._patience = (host, port), timeout, patience(timeout)
        self.port, self._name = port, f"The store at {host}:{port}"
        self._values: dict[str, Any] = {}
        self._appended: dict[str, list[Any]] = {}
        self._added: dict[str, int] = {}
        self._lock, self._tried = threading.RLock(), 0.0
        self._failure = ""  # why the server counts as lost; empty while it does not
        self._reconnecting: Call | None = None
        self.client, self.server = self._connect()

    def reachable(self) -> bool:
        """Whether a server answers now. It waits only if the server has just gone silent."""
        try:
            self._once(lambda client: client.check(["server"]))
        except RuntimeError:
            return False
        return True

    def _connect(self) -> tuple[BoundedStore, bytes]:
        # The host of a stopped server accepts connections too, but only a running one closes them in reply. torch would try a
        # closed port for the whole timeout, and each attempt at a stopped server would cost a thread.
        with socket.create_connection(self._address, self._patience) as probe:
            probe.shutdown(socket.SHUT_WR)
            with contextlib.suppress(ConnectionResetError):
                probe.recv(1)
        bound = datetime.timedelta(seconds=min(self._limit, 5.0))
        opened = call_store(lambda: dist.TCPStore(*self._address, timeout=bound), self._limit, self._name)
        opened.set_timeout(datetime.timedelta(seconds=self._limit))
        client = BoundedStore(opened, self._patience)
        return client, client.compare_set("server", "", uuid.uuid4().hex)

    def _reconnect(self) -> None:
        """Runs in the background. Until it succeeds, all requests fail without using the client or changing the notes."""
        try:
            client, server = self._connect()
            if server != self.server:
                self._restore(client)
        except (OSError, RuntimeError):
            self._tried = time.monotonic()
            return
        with self._lock:
            self.client, self.server, self._failure = client, server, ""

    def _restore(self, client: BoundedStore) -> None:
        with self._lock:
            values, appended, added = dict(self._values), dict(self._appended), dict(self._added)
        for key, value in values.items():  # decisions first: nobody makes one anew before this process arrives
            client.compare_set(key, "", value)
        for key, parts in appended.items():
            client.append(key, b"".join(parts))
        for key, amount in added.items():
            client.add(key, amount)

    def _once(self, request: Callable[[Any], Any]) -> Any:
        with self._lock:  # a request and its note are one step, or a restoration could miss it
            if self._failure:
                is_idle = self._reconnecting is None or self._reconnecting.ended
                if is_idle and time.monotonic() > self._tried + RETRY:
                    self._reconnecting = Call(self._reconnect)
                raise PeerError(self._failure)
            try:
                return request(self.client)
            except RuntimeError as error:
                self._failure = str(error).partition("\n")[0] or "the connection has ended"
                raise

    def _ask(self, request: Callable[[Any], Any]) -> Any:
        if threading.current_thread().daemon:
            return self._once(request)
        deadline = time.monotonic() + self._limit
        while True:
            try:
                return self._once(request)
            except RuntimeError as error:
                if time.monotonic() >= deadline:
                    raise PeerError(
                        f"{self._name} could not be reached for {self._limit:g} s. Workers need it to join and after a loss. "
                        "Check this host's network, or start `gossip-sgd store` at that address again."
                    ) from error
            time.sleep(RETRY / 5)

    def _note(self, notes: dict[str, Any], key: str, value: Any) -> Any:
        if not key.endswith(FLEETING):
            notes[key] = value
        if len(notes) > REMEMBERED:
            del notes[list(notes)[FIRST]]
        return value

    def set(self, key: str, value: Any) -> None:
        self._ask(lambda client: (client.set(key, value), self._note(self._values, key, value)))

    def get(self, key: str) -> bytes:
        return self._ask(lambda client: self._note(self._values, key, client.get(key)))

    def compare_set(self, key: str, expected_value: Any, desired_value: Any) -> bytes:
        return self._ask(lambda c: self._note(self._values, key, c.compare_set(key, expected_value, desired_value)))

    def add(self, key: str, value: int) -> int:
        return self._ask(lambda c: (c.add(key, value), self._note(self._added, key, self._added.get(key, 0) + value)))[
            0
        ]

    def append(self, key: str, value: Any) -> None:
        data, notes = value.encode() if isinstance(value, str) else bytes(value), self._appended
        self._ask(lambda client: (client.append(key, data), self._note(notes, key, [*notes.get(key, ()), data])))

    def multi_set(self, keys: list[str], values: list[Any]) -> None:
        self._ask(
            lambda c: (c.multi_set(keys, values), [self._note(self._values, *each) for each in zip(keys, values)])
        )

    def multi_get(self, keys: list[str]) -> list[bytes]:
        self.wait(keys)
        return self._ask(lambda client: client.multi_get(keys))

    def check(self, keys: list[str]) -> bool:
        return self._ask(lambda client: client.check(keys))

    def wait(self, keys: list[str], timeout: Any = None) -> None:
        """Poll for the keys: a blocking wait would lock the store against the other threads."""
        deadline = time.monotonic() + self._limit
        while not self.check(keys):
            if time.monotonic() > deadline:
                raise RuntimeError(f"nobody has set {', '.join(keys[:8])} within {self._limit:g} s")
            time.sleep(0.01)

    def delete_key(self, key: str) -> bool:
        with self._lock:
            for notes in (self._values, self._appended, self._added):
                notes.pop(key, None)
        return self._ask(lambda client: client.delete_key(key))

    deleteKey = delete_key  # the name by which torch's own stores call it

    def clone(self) -> "LastingStore":
        """This store, which threads can share."""
        return self
