"""Lets a training loop tell its record which round it has reached, also between evaluations."""

import contextlib
import time
from collections.abc import Callable, Iterator
from contextvars import ContextVar

EVERY = 1.0  # the fewest seconds between two reports

_receiver: ContextVar[Callable[[int], None] | None] = ContextVar("rounds", default=None)


@contextlib.contextmanager
def receive_rounds(receive: Callable[[int], object]) -> Iterator[None]:
    """Call `receive` with some of the rounds that the code in the `with` block reaches."""
    due = time.monotonic() + EVERY

    def receive_if_due(round: int) -> None:
        nonlocal due
        if time.monotonic() >= due:
            receive(round)
            due = time.monotonic() + EVERY

    token = _receiver.set(receive_if_due)
    try:
        yield
    finally:
        _receiver.reset(token)


def reach_round(round: int) -> None:
    """Announce that this many rounds are complete. This does nothing in a run without a record."""
    if (receive := _receiver.get()) is not None:
        receive(round)
