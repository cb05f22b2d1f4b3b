"""Defers SIGTERM until a worker has saved or left, and lets the ranks agree on the step at which they save."""

import logging
import os
import signal
import threading
import time
from types import FrameType
from typing import Any

import torch

from gossip.membership.loaders import ParentState, _outlive_loaders, tell_loaders

log = logging.getLogger("gossip")
GRACE = 20.0  # seconds after SIGTERM at which a process that reaches no step exits; launchers kill it after 30
CHECK_EVERY = 1.0  # roughly the seconds between two checks for SIGTERM among the ranks


class Sigterm:
    """Records SIGTERM instead of exiting, until `close`. After `GRACE` seconds without progress, the process exits with 143.

    Args:
        chain: also call the previous handler when the signal arrives.

    Attributes:
        received: the time of the first signal, or None.
        grace: the seconds without progress after which the process exits, if they are not `GRACE`.
        saved: the step of the last checkpoint that was saved after the signal, or None.
        outlives_loaders: whether a loader whose processes die of the signal raises only when it is asked for a batch.
    """

    def __init__(self, chain: bool = True) -> None:
        self.received: float | None = None
        self.saved: int | None = None
        self.grace: float | None = None
        self.outlives_loaders = False
        self._chain = chain
        self._pid = os.getpid()
        self._in_user_handler = False
        self._former_handler: Any = None
        self._deadline: threading.Timer | None = None
        self.install()

    @property
    def has_user_handler(self) -> bool:
        """Whether the user had installed a handler of their own."""
        return callable(self._former_handler)

    def install(self) -> None:
        """Install the handler, or reinstall it if the user has replaced it in the meantime."""
        if _in_main_thread() and signal.getsignal(signal.SIGTERM) != self._handle_signal:
            self._former_handler = signal.signal(signal.SIGTERM, self._handle_signal)
            tell_loaders(ParentState.DEFERRING if self.received is None else ParentState.SIGNALLED)

    def postpone(self, seconds: float | None = None) -> None:
        """If the signal has arrived, restart the countdown to the exit at `seconds`, or by default at the grace."""
        if self._deadline is not None:
            self._deadline.cancel()
        if self.received is not None:
            self._deadline = threading.Timer(seconds or self.grace or GRACE, _exit_after_grace)
            self._deadline.daemon = True
            self._deadline.start()

    def close(self) -> None:
        """Restore the previous handler of SIGTERM."""
        if self._deadline is not None:
            self._deadline.cancel()
        if self.received is None:  # otherwise the loaders have the signal too, and the program may still need them
            tell_loaders(ParentState.NOT_DEFERRING)
        is_installed = _in_main_thread() and signal.getsignal(signal.SIGTERM) == self._handle_signal
        if is_installed and self._former_handler is not None:
            signal.signal(signal.SIGTERM, self._former_handler)

    def _handle_signal(self, number: int, frame: FrameType | None) -> None:
        if self._in_user_handler:  # the user's handler calls its own predecessor
            return
        if os.getpid() != self._pid:  # a forked child has inherited the handler
            signal.signal(number, self._former_handler or signal.SIG_DFL)
            signal.raise_signal(number)
            return
        if self.received is None:
            self.received = time.monotonic()
            tell_loaders(ParentState.SIGNALLED)
            if self.outlives_loaders:
                _outlive_loaders()
            self.postpone()
        if self._chain and self.has_user_handler:
            self._in_user_handler = True
            try:
                self._former_handler(number, frame)
            finally:
                self._in_user_handler = False


def _in_main_thread() -> bool:
    """Return whether this is the main thread, which is the only one that may set a signal handler."""
    return threading.current_thread() is threading.main_thread()


def _exit_after_grace() -> None:
    log.error("This worker has reached no step in time after SIGTERM. It ends, and what it has not saved is lost.")
    os._exit(128 + signal.SIGTERM)


class SignalPoll:
    """Lets synchronous ranks share flags such as "SIGTERM received", about once per second and at most once per step.

    Attributes:
        next: the step of the next poll, which is the same at all ranks.
    """

    def __init__(self) -> None:
        self.next = 0
        self._stride = 1  # steps from one count to the next
        self._last = time.monotonic()

    def count(self, transport: Any, step: int, *flags: bool) -> list[int]:
        """Return for each flag the number of ranks at which it is set. `transport` is None if there is only this process."""
        elapsed = max(time.monotonic() - self._last, 1e-6)
        steps_per_interval = max(1, int(self._stride * CHECK_EVERY / elapsed))
        own_stride = min(2 * self._stride, steps_per_interval)
        # The ranks' clocks differ, so all take the mean of their strides, which travels with the flags.
        sums = torch.tensor([1, own_stride, *flags], device="cpu")
        if transport is not None:
            sums = transport.sum_(sums, "look for SIGTERM")
        ranks, sum_of_strides, *counts = sums.tolist()
        self._stride = 1 if any(counts) else sum_of_strides // ranks
        self.next = step + self._stride
        self._last = time.monotonic()
        return counts
