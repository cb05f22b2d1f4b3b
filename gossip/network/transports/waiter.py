"""Waits for gloo's operations in another thread, so that the caller can stop waiting.

When a connection ends, gloo fails only the operations that have not begun. One whose message is half transferred waits for the
whole timeout, and nothing interrupts it. A shorter timeout is no remedy, as it would close all connections of the group.
"""

import atexit
import datetime
import os
import queue
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any

LOOK = 0.25  # seconds between two looks at the connection
GRACE = 0.75  # seconds for the thread to report an operation that was completed just before the connection ended

_idle: list[queue.SimpleQueue] = []  # the inboxes of threads
_busy: dict[queue.SimpleQueue, Callable[[], None]] = {}  # inbox → what ends its thread's wait
_inherited: list[Callable[[], None]] = []  # in a forked child, which must not free the groups of its parent


def each_completed(
    works: Sequence[Any],
    timeout: datetime.timedelta,
    ended: Callable[[int], str],
    held: Any,
    cancel: Callable[[], None],
) -> Iterator[None]:
    """Yield once for each operation, in their order, when it is complete.

    Args:
        works: gloo's handles.
        timeout: of each one.
        ended: given the position of an operation, why its connection has ended; empty while it has not.
        held: is kept until gloo's wait returns. To free a group would block until then.
        cancel: makes gloo's wait fail. It is called if the process ends meanwhile, as after Ctrl-C.

    Raises:
        RuntimeError: gloo's error, or the reason that `ended` gave.
    """
    if not works:
        return
    reports: queue.SimpleQueue[str | None] = queue.SimpleQueue()
    try:
        inbox = _idle.pop()
    except IndexError:
        inbox = queue.SimpleQueue()
        threading.Thread(target=_serve, args=(inbox,), name="gossip waits", daemon=True).start()
    _busy[inbox] = cancel
    inbox.put(([*works, held], timeout, reports))
    for position in range(len(works)):
        reason = ""
        while True:
            try:
                failure = reports.get(timeout=GRACE if reason else LOOK)
                break
            except queue.Empty:
                if reason:
                    raise RuntimeError(reason) from None
                reason = ended(position)
        if failure is not None:
            raise RuntimeError(failure)
        yield


def _serve(inbox: queue.SimpleQueue) -> None:
    while True:
        held, timeout, reports = inbox.get()
        failure = None
        try:
            for position in range(len(held) - 1):
                if position:
                    reports.put(None)
                held[position].wait(timeout)
        except Exception as error:
            failure = str(error)
        held.clear()  # before the caller goes on: a thread that frees a group while the interpreter ends would crash it
        del _busy[inbox]
        _idle.append(inbox)
        reports.put(failure)


@atexit.register
def _end_waits() -> None:
    """A thread that returns from gloo while the interpreter ends would crash it, too."""
    for cancel in list(_busy.values()):
        cancel()
    deadline = time.monotonic() + GRACE
    while _busy and time.monotonic() < deadline:
        time.sleep(0.01)


def _forget_threads() -> None:
    _inherited.extend(_busy.values())
    _idle.clear()
    _busy.clear()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_forget_threads)
