"""Lets `gossip.replay` see the work that torch's operators do not show, such as NumPy's."""

from collections.abc import Callable
from contextvars import ContextVar
from functools import wraps
from typing import Any, Protocol, TypeVar

T = TypeVar("T")


class Recorder(Protocol):
    """What records a round. Its `objections` are reasons why the round cannot be repeated."""

    objections: list[str]

    def call(self, function: Callable[..., T], *args: Any, **options: Any) -> T:
        """Call a `primitive`, and record it as one operator."""
        ...


TAPE: ContextVar[Recorder | None] = ContextVar("tape", default=None)


def is_recording() -> bool:
    """Return whether a round is being recorded. Its tensors must then stay in torch."""
    return TAPE.get() is not None


def primitive[**P, T](function: Callable[P, T]) -> Callable[P, T]:
    """Let a recording treat a call as one operator of the function's name, or call a substitute.

    The function may write only to the tensors that it returns.
    """

    @wraps(function)
    def call(*args: P.args, **options: P.kwargs) -> T:
        tape = TAPE.get()
        return function(*args, **options) if tape is None else tape.call(function, *args, **options)

    return call
