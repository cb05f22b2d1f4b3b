"""Tells an idle live worker from a dead one by heartbeats, and from a hung one by its steps."""

import logging
import threading
import time
import weakref
from collections.abc import Callable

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
        self._has_warned = False
        self._total = -1
        self._since = time.monotonic()

    @property
    def seconds(self) -> float:
        return time.monotonic() - self._since

    def observe(self, total: int, missing: list[int]) -> None:
        """Record the sum of all workers' steps, while the `missing` workers are awaited."""
        if total != self._total:
            self._total = total
            self._since = time.monotonic()
        if self.seconds > self._warn_after and not self._has_warned:
            self._has_warned = True
            log.warning(
                "Rank %d waits in finish() for %s, and has seen no step for %.3g s. A likely cause is a collective, such as "
                "all_reduce, inside a loop over until(): the ranks take different numbers of steps, so move it between two "
                "calls of until(). After %g s without a step, the missing ranks count as lost.",
                self._worker,
                ", ".join(f"rank {worker}" for worker in sorted(missing)),
                self.seconds,
                self.limit,
            )
