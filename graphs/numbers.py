"""Checks of numeric arguments: the error names the argument and its value."""

import operator
import reprlib
from collections.abc import Sequence
from typing import Any

import numpy as np
from torch import Tensor

MOST_WORKERS = 2**26
WHOLE = int | np.integer  # a loop over an array gives numpy's integers
NUMBER = int | float | np.number


def whole(name: str, value: Any, least: int | None = None) -> int:
    """`value` as an int. `ValueError` if it is no integer or below `least`."""
    try:
        number = None if isinstance(value, bool) else operator.index(value)
    except TypeError:
        number = None
    if number is None or (least is not None and number < least):
        raise ValueError(
            f"{name} is {reprlib.repr(value)}. It must be an integer{'' if least is None else f' of at least {least}'}."
        )
    return number


def number(name: str, value: Any) -> Any:
    """`value`, if it is a number. `ValueError` for text, booleans, None and lists.

    >>> number("p", "0.5")
    Traceback (most recent call last):
    ValueError: p is '0.5'. It must be a number. Give one without quotes, such as 0.5.
    """
    if not _is_number(value):
        raise ValueError(f"{name} is {reprlib.repr(value)}. It must be a number. Give one without quotes, such as 0.5.")
    return value


def _is_number(value: Any) -> bool:
    return hasattr(value, "__float__") and not isinstance(value, bool) and not getattr(value, "ndim", 0)


def within(name: str, value: Any, least: float, below: float) -> None:
    """Raise `ValueError` if `value` is not in [least, below); NaN never is."""
    if not _is_number(value) or not least <= value < below:
        raise ValueError(f"{name}={value!r} is not in [{least:g}, {below:g}). Choose a number from there.")


def worker_count(n: Any) -> int:
    """`n`, checked to be an int from 1 to 2²⁶, the limit on workers."""
    n = whole("n", n, 1)
    if n > MOST_WORKERS:
        raise ValueError(
            f"n is {n}, beyond the limit of {MOST_WORKERS:,} workers. Labels that are not 0 … n−1 must be renumbered. "
            "graphs.from_networkx does that."
        )
    return n


def several(workers: Any) -> tuple[Any, ...]:
    """The number of one worker, or several of them, as a tuple. `ValueError` for anything else, such as a mask.

    >>> several(3), several([0, 3])
    ((3,), (0, 3))
    """
    one = not hasattr(workers, "__iter__") or getattr(workers, "ndim", 1) == 0 or isinstance(workers, str)
    return tuple(whole("a worker", worker) for worker in ([workers] if one else workers))


def floats(name: str, value: Any) -> np.ndarray:
    """A number or a table of numbers (lists, array or tensor) as a float64 array; `ValueError` for anything else.

    >>> floats("latency", [[0, 1], [2, 0]]).shape
    (2, 2)
    """
    plain = value.tolist() if isinstance(value, Tensor) else value
    if isinstance(plain, Sequence) and not isinstance(plain, str):
        plain = [list(row) if isinstance(row, Sequence) and not isinstance(row, str) else row for row in plain]
    try:
        return np.array(plain, dtype=np.float64)
    except (TypeError, ValueError):
        raise ValueError(
            f"{name} is {reprlib.repr(plain)}. It holds numbers, equally many in each row. Give such a table, or one number."
        ) from None
