"""Makes the ranks of a framework save together: a signal is only noted until all agree on it, and a save compares their steps."""

import contextlib
import signal
import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
from types import FrameType

from gossip.checkpoint.writing import check_equal_steps
from gossip.integrations.training import Wrapped
from gossip.membership.sigterm import SignalPoll, Sigterm
from gossip.network.transports.bounded_store import SHORTEST_PAUSE
from gossip.network.transports.transport import Transport
from gossip.network.waits import pause

FAILURE_PATIENCE = 1 / 15  # the part of the timeout for which a rank with an exception waits for the others


def check_steps(optimizer: Wrapped) -> None:
    """Raise `ValueError` at all ranks if workers in lockstep are at different steps. Every rank must call it."""
    if optimizer.clock == "lockstep":
        check_equal_steps(optimizer.transport.gather(optimizer.steps, "save, which every rank must call"))


class FailureCount:
    """Counts this rank among those with an exception. It uses the store, as the others may be waiting in any other call."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._key = ""
        with contextlib.suppress(RuntimeError):  # The store may have ended with another rank.
            self._store = transport.store(f"failures/{transport._board.name}")
            number, place = divmod(self._store.add("count", 1) - 1, transport.size)
            self._key = f"outcome {number}"
            if place == transport.size - 1:
                self._store.compare_set(self._key, "", "all")

    def wait_for_all(self) -> bool:
        """Return whether every rank gets an exception soon. All get the same answer."""
        began = time.monotonic()
        deadline = began + FAILURE_PATIENCE * self._transport.timeout
        with contextlib.suppress(RuntimeError):
            while self._key:
                if self._store.check([self._key]) or self._transport.lost() or time.monotonic() > deadline:
                    return self._store.compare_set(self._key, "", "some") == b"all"
                pause(began, SHORTEST_PAUSE)
        return False


class DeferredSignals:
    """Keeps SIGTERM and the signals `others` from their handlers until `close`, and lets the ranks agree on them.

    The agreement is the poll of `preempted()`, about once per second. Here the framework ends the run, and not the next step.
    Live workers poll too, as Lightning and the Trainer store one position in the data for all ranks.

    Attributes:
        handlers: the previous handler of each signal that had one.
    """

    def __init__(self, transport: Transport, others: Sequence[int] = ()) -> None:
        self.handlers: dict[int, Callable[[int, FrameType | None], object]] = {}
        self._transport = transport
        self._received = Counter[int]()
        self._agreed = Counter[int]()  # so that a signal that reaches the ranks one by one counts once
        if threading.current_thread() is threading.main_thread():
            for number in {signal.SIGTERM, *others}:
                if callable(handler := signal.getsignal(number)):
                    self.handlers[number] = handler
                    if number != signal.SIGTERM:
                        signal.signal(number, self.note)
        self._sigterm = Sigterm(chain=False)
        self._sigterm.grace = threading.TIMEOUT_MAX  # The frameworks leave the deadline to the launcher.
        if signal.SIGTERM not in self.handlers:  # The script wants the default action, or none.
            self._sigterm.close()
        self.restart_poll()

    def note(self, number: int, frame: FrameType | None = None) -> None:
        self._received[number] += 1

    def restart_poll(self) -> None:
        """Poll in the next call of `agree`, and measure the pace of the calls anew. Every rank must call it."""
        self._poll = SignalPoll()
        self._calls = 0

    def agree(self, *numbers: int) -> list[int]:
        """Return those of the signals on which all ranks should act now. Every rank must call it at the same places."""
        self._calls += 1
        if self._calls < self._poll.next:
            return []
        if self._sigterm.received is not None:
            self._received[signal.SIGTERM] = 1
        is_new = [self._received[number] > self._agreed[number] for number in numbers]
        counts = self._poll.count(self._transport, self._calls, *is_new)
        agreed = [number for number, count in zip(numbers, counts) if count]
        self._agreed.update(agreed)
        return agreed

    def close(self) -> None:
        """Restore the previous handlers."""
        self._sigterm.close()
        for number, handler in self.handlers.items():
            if signal.getsignal(number) == self.note:
                signal.signal(number, handler)
