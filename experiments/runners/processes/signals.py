"""Signals that end a command as Ctrl-C does, so that its runs are recorded and all its processes end."""

import contextlib
import os
import signal
import time
from collections.abc import Callable, Iterator

# Slurm sends SIGTERM or SIGUSR1, and a closed terminal sends SIGHUP. Windows has only SIGTERM.
ENDING = tuple(getattr(signal, name) for name in ("SIGTERM", "SIGHUP", "SIGUSR1") if hasattr(signal, name))
# Some clusters announce a preemption with SIGTERM, and send submitit's signal just after.
_WAIT_FOR_SUBMITIT = 5.0  # seconds


def make_interrupt(number: int) -> KeyboardInterrupt:
    """Return the KeyboardInterrupt to raise for a signal. Its text is recorded as the reason why the run ended."""
    if number == signal.SIGINT:
        return KeyboardInterrupt()
    return KeyboardInterrupt(f"ended by {signal.Signals(number).name}")


def find_signal(interrupt: KeyboardInterrupt) -> int:
    """Return the signal that caused an interrupt, or SIGINT if the interrupt did not come from `make_interrupt`.

    >>> find_signal(make_interrupt(signal.SIGTERM)).name, find_signal(KeyboardInterrupt("enough")).name
    ('SIGTERM', 'SIGINT')
    """
    return next((number for number in ENDING if str(make_interrupt(number)) == str(interrupt)), signal.SIGINT)


def _list_submitit_signals() -> list[int]:
    """Return the signal with which submitit announces a preemption or the time limit, unless that is SIGTERM."""
    name = f"SIG{os.environ.get('SUBMITIT_PREEMPT_SIGNAL', 'USR2')}"
    return [getattr(signal, name)] if hasattr(signal, name) and name != "SIGTERM" else []


@contextlib.contextmanager
def _postpone_submitit(has_sigterm: Callable[[], bool]) -> Iterator[None]:
    """Treat submitit's signal as SIGTERM, and call its handler, which requeues the job and exits, only after the block.

    After SIGTERM, wait briefly for that signal. SIGTERM alone must not requeue the job, as `scancel` sends it too.
    """
    handlers = {number: signal.getsignal(number) for number in _list_submitit_signals()}
    handlers = {k: each for k, each in handlers.items() if str(getattr(each, "__module__", "")).startswith("submitit.")}
    received: list[int] = []

    def postpone(number: int, frame: object) -> None:
        received.append(number)
        signal.raise_signal(signal.SIGTERM)

    install_handler(postpone, tuple(handlers))
    try:
        yield
    finally:
        deadline = time.monotonic() + _WAIT_FOR_SUBMITIT
        while handlers and has_sigterm() and not received and time.monotonic() < deadline:
            time.sleep(0.05)
        for number, handler in handlers.items():
            signal.signal(number, handler)
        if received:
            signal.raise_signal(received[0])


def install_handler(handler: Callable[[int, object], None], numbers: tuple[int, ...] = ENDING) -> None:
    """Install `handler` for the signals `numbers`, except those that are ignored, such as SIGHUP under `nohup`."""
    for number in numbers:
        if signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, handler)
