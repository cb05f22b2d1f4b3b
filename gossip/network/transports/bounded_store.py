"""Wraps all access to torch's stores so that every request has a deadline. A frozen or vanished host raises a `PeerError`."""

from __future__ import annotations

import datetime
import threading
import time
from collections.abc import Callable
from typing import Any, TypeVar

import torch.distributed as dist

from gossip.network.transports.deadlines import BackgroundCall
from gossip.network.transports.errors import PeerError
from gossip.network.waits import pause

T = TypeVar("T")
BRIEF_TIMEOUT = 2.0  # seconds, the deadline of a request that only adds detail to an error
SHORTEST_PAUSE = 0.002  # seconds between two checks for a key


class RequestQueue:
    """Runs the requests of one connection one at a time, so that a hung store blocks one thread and gets no backlog."""

    def __init__(self) -> None:
        self._lock = threading.RLock()  # a signal handler may make a request, too
        self._latest: BackgroundCall | None = None

    def execute(self, request: Callable[[], T], limit: float) -> T:
        """Run a request after the earlier ones have ended, and return its result.

        Raises:
            TimeoutError: this request or an earlier one had no answer for `limit` seconds. The store may still execute it.
        """
        while True:
            with self._lock:
                call = self._latest
                is_own = False
                if call is None or call.ended:
                    call = BackgroundCall(request)
                    self._latest = call
                    is_own = True
            # Wait outside the lock, so that all threads behind an unanswered request fail at its deadline.
            if not call.ends_within(limit):
                raise TimeoutError
            if is_own:
                return call.result()


class BoundedStore(getattr(dist, "Store", object)):  # a torch may be built without stores
    """A store wrapper whose requests raise a `PeerError` once the store has not answered for `limit` seconds.

    The time counts from the oldest unanswered request, so further requests fail at once until that answer comes. Threads can
    share the wrapper, because it polls for missing keys. It polls for as long as the timeout of the wrapped store.

    Args:
        store: a `torch.distributed.Store`.
        limit: the deadline of a request, in seconds.
        requests: the request queue of another `BoundedStore` that uses the same connection.

    >>> import torch.distributed as dist
    >>> store = BoundedStore(dist.HashStore(), limit=60)
    >>> store.view("run").set("step", "7")
    >>> store.get("run/step")
    b'7'
    """

    has_deadlines = True

    def __init__(self, store: Any, limit: float, requests: RequestQueue | None = None) -> None:
        super().__init__()
        self.limit = limit
        self._store = store
        self._requests = requests or RequestQueue()
        self.set_timeout(store.timeout)

    def view(self, prefix: str, limit: float | None = None) -> BoundedStore:
        """Return a store for the keys with the given prefix. It has the deadline `limit`, or by default this store's."""
        view = BoundedStore(dist.PrefixStore(prefix, self._store), limit or self.limit, self._requests)
        view._parent = self  # torch keeps no reference to a store that is written in Python
        return view

    def _request(self, method: str, *arguments: Any) -> Any:
        try:
            return self._requests.execute(lambda: getattr(self._store, method)(*arguments), self.limit)
        except TimeoutError:
            raise silence_error(describe_store(self._store), self.limit) from None

    def wait(self, keys: list[str], timeout: datetime.timedelta | None = None) -> None:
        """Wait until all keys are set."""
        began = time.monotonic()
        seconds = (timeout or self.timeout).total_seconds()
        while not self.check(keys):
            if 0 < seconds < time.monotonic() - began:
                raise dist.DistStoreError(f"nobody has set {', '.join(keys[:8])} within {seconds:g} s")
            pause(began, SHORTEST_PAUSE)

    def get(self, key: str) -> bytes:
        self.wait([key])
        return self._request("get", key)

    def multi_get(self, keys: list[str]) -> list[bytes]:
        self.wait(keys)
        return self._request("multi_get", keys)

    def set(self, key: str, value: Any) -> None:
        self._request("set", key, value)

    def multi_set(self, keys: list[str], values: list[Any]) -> None:
        self._request("multi_set", keys, values)

    def check(self, keys: list[str]) -> bool:
        return self._request("check", keys)

    def add(self, key: str, value: int) -> int:
        return self._request("add", key, value)

    def append(self, key: str, value: Any) -> None:
        self._request("append", key, value)

    def compare_set(self, key: str, expected_value: Any, desired_value: Any) -> bytes:
        return self._request("compare_set", key, expected_value, desired_value)

    def delete_key(self, key: str) -> bool:
        return self._request("delete_key", key)

    def num_keys(self) -> int:
        return self._request("num_keys")

    def list_keys(self) -> list[str]:
        return self._request("list_keys")

    def queue_push(self, key: str, value: Any) -> None:
        self._request("queue_push", key, value)

    def queue_len(self, key: str) -> int:
        return self._request("queue_len", key)

    def queue_pop(self, key: str, block: bool = True) -> bytes:
        while True:
            if block:
                self.wait([key])
            try:
                return self._request("queue_pop", key, False)
            except dist.QueueEmptyError:  # another process was faster
                if not block:
                    raise

    # The names by which torch's own stores call these methods.
    deleteKey = delete_key
    getNumKeys = num_keys

    def clone(self) -> BoundedStore:
        """Return this store itself, because threads can share it."""
        return self


def with_deadlines(store: Any, limit: float) -> Any:
    """Wrap a torch store in a `BoundedStore`, unless its requests have deadlines already. Return other objects unchanged."""
    if not isinstance(store, dist.Store) or has_deadlines(store):
        return store
    return BoundedStore(store, limit)


def has_deadlines(store: Any) -> bool:
    """Return whether all requests to a store go through a `BoundedStore`."""
    return getattr(without_prefixes(store), "has_deadlines", False)


def open_file_store(path: str, limit: float) -> BoundedStore:
    """Open the file store at `path` for any number of processes, with a deadline of `limit` seconds per request."""
    return BoundedStore(call_store(lambda: dist.FileStore(path, -1), limit, f"The store in {path}"), limit)


def call_store[T](function: Callable[[], T], limit: float, name: str) -> T:
    """Call a function in which torch itself talks to a store, as when it opens one, with a deadline. `name` is for the error.

    Raises:
        PeerError: the function has not returned within `limit` seconds.
    """
    call = BackgroundCall(function)
    if not call.ends_within(limit):
        raise silence_error(name, limit)
    return call.result()


def without_prefixes(store: Any) -> Any:
    """Return the underlying store, with all `PrefixStore` wrappers removed."""
    while isinstance(store, dist.PrefixStore):
        store = store.underlying_store
    return store


def describe_store(store: Any) -> str:
    """Return a phrase that names a store in error messages, such as "The store at HOST:PORT"."""
    store = without_prefixes(store)
    if isinstance(store, dist.TCPStore):
        return f"The store at {store.host}:{store.port}"
    return f"The store in {store.path}" if hasattr(store, "path") else "The store"


def silence_error(name: str, limit: float) -> PeerError:
    """Return the `PeerError` for a store that has not answered for `limit` seconds."""
    return PeerError(
        f"{name} has not answered for {limit:g} s. Its host or process is stopped, or this host is cut off from it. "
        "Check that host and the network."
    )
