"""Tells a waiting rank whether the others still take steps, by one counter in the store that all ranks share."""

import math
import time
from typing import Any

from gossip.network.transports.errors import PeerError


class RunProgress:
    """Tracks when this rank last learnt that any rank took a local step.

    A rank whose workers are idle runs ahead, and then waits through all the rounds that it has skipped. In a run with idle
    workers, the timeout of a wait therefore counts from the last step. If the store is lost, it counts from the wait's start.

    Args:
        store: a key-value store with an `add` method. Its requests must have a short timeout.
        key: the key of the step counter, which is the same for all ranks of a group.

    Attributes:
        followed: whether the run has idle workers. Otherwise the store gets no request.
        unreported: whether this rank has taken a step that the counter does not show yet.

    >>> import torch.distributed as dist
    >>> store = dist.HashStore()
    >>> active, idle = RunProgress(store, "steps"), RunProgress(store, "steps")
    >>> active.unreported = True
    >>> active.update(is_waiting=False), idle.update(is_waiting=True), idle.is_quiet_for(60, since=-math.inf)
    (None, None, False)
    """

    def __init__(self, store: Any, key: str) -> None:
        self.followed = False
        self.unreported = False
        self._store = store
        self._key = key
        self._count = 0
        self._changed_at = -math.inf

    def update(self, is_waiting: bool) -> None:
        """Report this rank's new steps to the store, and read the shared counter. Only the watchdog thread calls this.

        No request is made if the rank has neither stepped nor is waiting.
        """
        stepped = self.unreported
        if self._store is None or not (stepped or is_waiting):
            return
        self.unreported = False
        try:
            count = self._store.add(self._key, int(stepped))
        except PeerError:  # the store did not answer in time, but may answer later
            return
        except Exception:  # the process that serves the store has exited
            self._store = None
            return
        if count != self._count:
            self._count = count
            self._changed_at = time.perf_counter()

    def is_quiet_for(self, seconds: float, since: float) -> bool:
        """Return whether more than `seconds` have passed since both the last step and `since`, a `time.perf_counter()` value."""
        return time.perf_counter() - max(since, self._changed_at) > seconds
