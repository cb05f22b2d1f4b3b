"""Logs a warning once, for code that runs many times in one training."""

import contextlib
import logging
from collections.abc import Iterator
from contextvars import ContextVar

_logged: set[str] = set()
_is_trial = ContextVar("is_trial", default=False)


def warn_once(log: logging.Logger, text: str) -> None:
    """Log a warning, unless the same text has been logged since the last call of `forget_warnings`."""
    if text not in _logged and not _is_trial.get():
        _logged.add(text)
        log.warning("%s", text, stacklevel=2)


@contextlib.contextmanager
def in_trial() -> Iterator[None]:
    """Silence `warn_once` while an algorithm is tried with other settings than those of the user's run."""
    token = _is_trial.set(True)
    try:
        yield
    finally:
        _is_trial.reset(token)


def forget_warnings() -> None:
    """Let every warning appear again, for a new run that has its own record."""
    _logged.clear()
