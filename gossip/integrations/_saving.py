"""Makes the ranks of a framework save together: a signal is only noted until all agree on it, and a save compares their steps."""

import signal
import threading
from collections import Counter
from collections.abc import Callable, Sequence
from types import FrameType

from gossip.checkpoint.writing import check_equal_steps
from gossip.integrations.training import Wrapped
from gossip.membership.sigterm import SignalPoll, Sigterm
from gossip.network.transports.transport import Transport


def check_steps(optimizer: Wrapped) -> None:
    """Raise `ValueError` at all ranks if workers in lockstep are at different steps. Every rank must call it."""
    if optimizer.clock == "lockstep":
        check_equal_steps(optimizer.transport.gather(optimizer.steps, "save, which every rank must call"))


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
