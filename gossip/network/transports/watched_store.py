"""A store for processes that may die while they connect."""

import time
from collections.abc import Callable
from typing import Any

import torch.distributed as dist

from gossip.network.transports.bounded_store import with_deadlines
from gossip.network.waits import pause

CONNECT_TIMEOUT = 10.0  # seconds, the limit for connections between processes that are ready
POLL_INTERVAL = 0.01  # seconds between two reads of the store
Incidents = tuple[list[int], list[int]]  # the workers that died, and those that were restarted; ids may repeat


class WatchedStore(getattr(dist, "Store", object)):  # a torch may be built without stores
    """A store whose waits end as soon as it is known that no process will set the key.

    Args:
        store: the underlying store.
        failure: returns the reason why the keys will not be set, or an empty string.
        timeout: the longest wait in seconds, even if a wait asks for more.
    """

    has_deadlines = True

    def __init__(self, store: Any, failure: Callable[[], str], timeout: float) -> None:
        super().__init__()
        self.store = with_deadlines(store, timeout)
        self.failure = failure
        self.limit = timeout

    def wait(self, keys: list[str], timeout: Any = None) -> None:
        """Wait until all keys are set."""
        began = time.monotonic()
        while not self.store.check(keys):
            if reason := self.failure():
                raise RuntimeError(reason)
            if time.monotonic() > began + self.limit:
                raise RuntimeError(f"nobody has set {', '.join(keys)} within {self.limit:g} s")
            pause(began, POLL_INTERVAL / 2)

    def get(self, key: str) -> bytes:
        """Wait until a key is set, and return its value."""
        self.wait([key])
        return self.store.get(key)

    def multi_get(self, keys: list[str]) -> list[bytes]:
        """Wait until all keys are set, and return their values. torch's default would request each key separately."""
        self.wait(keys)
        return self.store.multi_get(keys)

    def set(self, key: str, value: Any) -> None:
        self.store.set(key, value)

    def check(self, keys: list[str]) -> bool:
        return self.store.check(keys)

    def add(self, key: str, value: int) -> int:
        return self.store.add(key, value)

    def compare_set(self, key: str, expected_value: Any, desired_value: Any) -> bytes:
        return self.store.compare_set(key, expected_value, desired_value)

    def delete_key(self, key: str) -> bool:
        return self.store.delete_key(key)

    deleteKey = delete_key  # the name by which torch's own stores call it

    def append(self, key: str, value: Any) -> None:
        self.store.append(key, value)

    def set_timeout(self, timeout: Any) -> None:
        """Do nothing, because the waits of this store have their own time limit."""
