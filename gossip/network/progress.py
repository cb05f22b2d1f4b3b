"""Tells a waiting rank whether the others still take steps, by one counter in the store that all ranks share."""

import math
import time
from typing import Any

from gossip.network.transports.errors import PeerError


class RunProgress:
    """When this rank last learnt of a local step of any rank.

    A rank whose workers are idle runs ahead, and then waits through all the rounds that it has skipped. In a run with idle
    workers, the timeout of a wait therefore counts from the last step. If the store is lost, it counts from the wait's start.

    Args:
        store: has `add`. Its requests need a short deadline.
        key: of the counter, the same for all ranks of a group.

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
        self.followed = self.unreported = False
        self._store, self._key = store, key
        self._count, self._changed_at = 0, -math.inf

    def update(self, is_waiting: bool) -> None:
        """Report this rank's steps, and read those of the others if it waits for them. Only the watchdog's thread calls it."""
        stepped = self.unreported
        if self._store is None or not (stepped or is_waiting):
            return
        self.unreported = False
        try:
            count = self._store.add(self._key, int(stepped))
        except PeerError:  # the store is silent, and may answer later
            return
        except Exception:  # the host of the store has ended
            self._store = None
            return
        if count != self._count:
            self._count, self._changed_at = count, time.perf_counter()

    def is_quiet_for(self, seconds: float, since: float) -> bool:
        """Whether so many seconds have passed both since the last step and since this `time.perf_counter()`."""
        return time.perf_counter() - max(since, self._changed_at) > seconds
