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
    """Return `value` as an int. Raise `ValueError` if it is not an integer, or is below `least`."""
    try:
        number = None if isinstance(value, bool) else operator.index(value)
    except TypeError:
        number = None
    if number is None or (least is not None and number < least):
        bound = "" if least is None else f" >= {least}"
        raise ValueError(f"{name} must be an integer{bound}, got {reprlib.repr(value)}")
    return number


def number(name: str, value: Any) -> Any:
    """Return `value` unchanged if it is a scalar number. Raise `ValueError` for strings, booleans, None and lists.

    >>> number("p", "0.5")
    Traceback (most recent call last):
    ValueError: p must be a number, got '0.5'. Write it without quotes, such as 0.5.
    """
    if not _is_number(value):
        raise ValueError(f"{name} must be a number, got {reprlib.repr(value)}. Write it without quotes, such as 0.5.")
    return value


def _to_python(value: Any) -> Any:
    """Replace NumPy's scalars by Python's, also inside a list or a tuple."""
    if type(value) in (list, tuple):
        return type(value)(map(_to_python, value))
    return value.item() if isinstance(value, np.generic) else value


def _is_number(value: object) -> bool:
    return hasattr(value, "__float__") and not isinstance(value, bool) and not getattr(value, "ndim", 0)


def within(name: str, value: Any, least: float, below: float) -> None:
    """Raise `ValueError` unless `value` is a number in [least, below). NaN is rejected."""
    if not _is_number(value) or not least <= value < below:
        raise ValueError(f"{name} must be in [{least:g}, {below:g}), got {name}={value!r}")


def worker_count(n: Any) -> int:
    """Return the number of workers `n` as an int. Raise `ValueError` unless it is an integer from 1 to 2²⁶."""
    n = whole("n", n, 1)
    if n > MOST_WORKERS:
        raise ValueError(f"n={n} is beyond the limit of {MOST_WORKERS:,} workers. Use fewer workers.")
    return n


def several(workers: Any) -> tuple[int, ...]:
    """Convert one worker id, or an iterable of them, to a tuple. Raise `ValueError` for anything else, such as a mask.

    >>> several(3), several([0, 3])
    ((3,), (0, 3))
    """
    if not hasattr(workers, "__iter__") or getattr(workers, "ndim", 1) == 0 or isinstance(workers, str):
        workers = [workers]
    return tuple(whole("a worker", worker) for worker in workers)


def floats(name: str, value: Any) -> np.ndarray:
    """Convert a number, nested lists, an array or a tensor to a float64 array. Raise `ValueError` for anything else.

    >>> floats("latency", [[0, 1], [2, 0]]).shape
    (2, 2)
    """
    plain = value.detach().cpu().double().numpy() if isinstance(value, Tensor) else value
    if isinstance(plain, Sequence) and not isinstance(plain, str):
        plain = [list(row) if isinstance(row, Sequence) and not isinstance(row, str) else row for row in plain]
    try:
        return np.array(plain, dtype=np.float64)
    except TypeError, ValueError:
        raise ValueError(
            f"{name} must be a number or a table of numbers with rows of equal length, got {reprlib.repr(plain)}"
        ) from None
