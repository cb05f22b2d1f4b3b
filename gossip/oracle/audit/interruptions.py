"""Ends an audit early: at a time limit, or when a signal is meant to end the program."""

import contextlib
import ctypes
import signal
import threading
from collections.abc import Callable, Generator
from typing import Any


class Overdue(BaseException):
    """The time is up. It is no `Exception`, which a loop that retries would catch."""


@contextlib.contextmanager
def time_limit(seconds: float) -> Generator[None]:
    """Raise `Overdue` in the block after this time, once its current native call returns. It works in any thread."""
    arguments = ctypes.c_ulong(threading.get_ident()), ctypes.py_object(Overdue)
    timer = threading.Timer(seconds, ctypes.pythonapi.PyThreadState_SetAsyncExc, arguments)
    timer.daemon = True
    try:
        timer.start()
        yield
    finally:
        timer.cancel()
        if timer.is_alive():
            timer.join()


@contextlib.contextmanager
def passing_on_signals() -> Generator[None]:
    """Raise what a signal handler has raised in the block, such as `SystemExit`, even if the block has caught it."""
    handlers: dict[int, Callable[..., Any]] = {}
    raised: list[BaseException] = []

    def handle(number: int, frame: Any) -> None:
        try:
            handlers[number](number, frame)
        except (Exception, SystemExit) as error:
            raised.append(error)
            raise

    try:
        if threading.current_thread() is threading.main_thread():  # handlers run in no other
            for number in signal.valid_signals():
                if callable(handler := signal.getsignal(number)) and handler is not signal.default_int_handler:
                    handlers[number] = handler
                    signal.signal(number, handle)
        yield
    finally:
        for number, handler in handlers.items():
            if signal.getsignal(number) is handle:
                signal.signal(number, handler)
    if raised:
        raise raised[0]
