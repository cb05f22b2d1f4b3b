"""Defers SIGTERM, so that a run with `checkpoint_every` can save a last checkpoint before it exits."""

import contextlib
import os
import signal
import threading
from collections.abc import Iterator
from pathlib import Path

from experiments.runners.processes.signals import _list_submitit_signals, _postpone_submitit, make_interrupt
from gossip.membership.sigterm import Sigterm

WAIT_FOR_LAUNCHER = 1.0  # seconds after which a worker concludes that its launcher has not got the signal
_preemption_file: Path | None = None  # in a launched process: the file by which the launcher asks for a checkpoint
_sigterm: Sigterm | None = None


class Preempted(BaseException):
    """Raised to end a process after it has saved the checkpoint that SIGTERM requested."""


def requested() -> bool:
    """Return whether this process has been asked to save a checkpoint and exit."""
    if _preemption_file is not None:
        return _preemption_file.exists()
    return _sigterm is not None and _sigterm.received is not None


def extend_deadline(seconds: float) -> None:
    """Postpone the forced exit after SIGTERM, to allow `seconds` for saving a checkpoint."""
    if _sigterm is not None:
        _sigterm.postpone(seconds)


@contextlib.contextmanager
def deferred(active: bool) -> Iterator[None]:
    """If `active`, defer SIGTERM to the end of the `with` block. Until then, the signal only makes `requested()` true.

    If the block has saved a checkpoint for the signal, the `KeyboardInterrupt` has its `Preempted` as the cause.
    """
    global _sigterm
    if not active or _preemption_file is not None or threading.current_thread() is not threading.main_thread():
        yield
        return
    _sigterm = sigterm = Sigterm(chain=False)
    stopped: Preempted | None = None
    try:
        with _postpone_submitit(lambda: sigterm.received is not None):
            yield
    except Preempted as preempted:  # perhaps by a signal to another rank
        stopped = preempted
    finally:
        sigterm.close()
        _sigterm = None
    if stopped is not None:
        try:
            signal.raise_signal(signal.SIGTERM)
        except KeyboardInterrupt as interrupt:
            raise interrupt from stopped
        raise make_interrupt(signal.SIGTERM) from stopped  # the handler has returned
    if sigterm.received is not None:
        signal.raise_signal(signal.SIGTERM)


def follow_launcher(request: Path) -> None:
    """Make a child process survive SIGTERM only if its launcher received it too, and has created the file `request`.

    Otherwise the child kills itself, which counts as an ordinary worker failure.
    """
    global _preemption_file
    _preemption_file = request

    def end_unless_requested() -> None:
        if not request.exists():
            os.kill(os.getpid(), signal.SIGKILL)

    def handle_sigterm(number: int, frame: object) -> None:
        timer = threading.Timer(WAIT_FOR_LAUNCHER, end_unless_requested)
        timer.daemon = True
        timer.start()

    signal.signal(signal.SIGTERM, handle_sigterm)
    for number in _list_submitit_signals():  # Slurm may send it to every process of the job
        if signal.getsignal(number) == signal.SIG_DFL:
            signal.signal(number, handle_sigterm)
