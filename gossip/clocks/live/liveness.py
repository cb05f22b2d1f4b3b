"""Tells an idle live worker from a dead one by heartbeats, and from a hung one by its steps."""

import logging
import threading
import time
import weakref
from collections.abc import Callable, Sequence

from gossip.utils.once import is_first_mention

log = logging.getLogger("gossip")
STALL_TIMEOUTS = 5  # `finish` waits this many timeouts for a living worker while nobody takes a step


def compute_heartbeat_interval(timeout: float) -> float:
    return min(1.0, timeout / 20)


class Heartbeat(threading.Thread):
    """Calls the method `beat` every `interval` seconds, until it is stopped or the method's object is freed."""

    def __init__(self, beat: Callable[[], None], timeout: float) -> None:
        super().__init__(name="gossip heartbeat", daemon=True)
        self.interval = compute_heartbeat_interval(timeout)
        self._beat = weakref.WeakMethod(beat)
        self._stopping = threading.Event()

    def run(self) -> None:
        while not self._stopping.wait(self.interval):
            beat = self._beat()
            if beat is None:
                return
            beat()
            del beat  # this thread must not keep the models alive while it waits

    def stop(self) -> None:
        """End the thread, so that it is not inside gloo when the interpreter exits."""
        self._stopping.set()
        if self.is_alive():
            self.join(5.0)


class StallWatch:
    """Measures for how long nobody has stepped while `worker` waits in `finish`. It warns once, after a tenth of the timeout.

    Attributes:
        limit: the seconds without a step after which the wait should end.
    """

    def __init__(self, worker: int, timeout: float) -> None:
        self.limit = STALL_TIMEOUTS * timeout
        self._worker = worker
        self._warn_after = timeout / 10
        self._total = -1
        self._moved = 0
        self._since = self._moved_at = time.monotonic()

    @property
    def seconds(self) -> float:
        return time.monotonic() - self._since

    @property
    def has_expired(self) -> bool:
        """Whether the `limit` has passed without a step, and without a byte of an exchange."""
        return time.monotonic() - max(self._since, self._moved_at) > self.limit

    def observe(self, total: int, missing: list[int], in_transit: Sequence[int] = (), moved: int = 0) -> None:
        """Record the sum of all workers' steps, while the `missing` workers are awaited.

        Args:
            in_transit: the neighbours with which an exchange is under way.
            moved: the bytes of all exchanges so far.
        """
        if total != self._total:
            self._total = total
            self._since = time.monotonic()
        if moved != self._moved:
            self._moved = moved
            self._moved_at = time.monotonic()
        if self.seconds <= self._warn_after or not is_first_mention("stalled", self):
            return
        if in_transit:
            cause = f"Its exchange with {_list_ranks(in_transit)} is still pending, so that link or worker is slow."
        elif self._moved_at > self._since + self._warn_after / 4:
            cause = "An exchange has been pending until recently, so a link is slow."
        else:
            cause = (
                "They may still have a pending exchange. Otherwise, a likely cause is a collective, such as all_reduce, inside "
                "a loop over until(): the ranks take different numbers of steps, so move it between two calls of until()."
            )
        log.warning(
            "Rank %d waits in finish() for %s, and has seen no step for %.3g s. %s After %g s without progress, the missing "
            "ranks count as lost.",
            *(self._worker, _list_ranks(missing), self.seconds, cause, self.limit),
        )


def _list_ranks(workers: Sequence[int]) -> str:
    return ", ".join(f"rank {worker}" for worker in sorted(workers))
