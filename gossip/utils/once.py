"""Decides whether something has been said already, for code that runs many times in one training."""

import contextlib
import logging
from collections.abc import Hashable, Iterator
from contextvars import ContextVar

from torch.utils.weak import WeakIdKeyDictionary

_said: set[Hashable] = set()
_said_about = WeakIdKeyDictionary()
_is_trial = ContextVar("is_trial", default=False)


def is_first_mention(topic: Hashable, about: object = None) -> bool:
    """Return whether a topic is new since the job began, and remember it.

    With `about`, it is counted separately for that object, so that each run of a program without jobs gets its warning.

    >>> forget_warnings()
    >>> is_first_mention("slow"), is_first_mention("slow"), is_first_mention("slow", about=logging.root)
    (True, False, True)
    """
    said = _said if about is None else _said_about.setdefault(about, set())
    is_new = topic not in said
    said.add(topic)
    return is_new


def warn_once(log: logging.Logger, text: str, about: object = None) -> None:
    """Log a warning at its first mention, but not in a trial."""
    if not _is_trial.get() and is_first_mention(text, about):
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
    _said.clear()
    _said_about.clear()
