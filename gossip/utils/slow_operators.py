"""Hides the warning that `torch.vmap` gives for operators that it runs for one row at a time, with the right result."""

import contextlib
import re
import warnings
from collections.abc import Iterator
from typing import Any

_FILTER = "ignore", re.compile("There is a performance drop"), UserWarning, None, 0


@contextlib.contextmanager
def allowing_slow_operators() -> Iterator[None]:
    """Ignore that warning. `catch_warnings` would repeat all other warnings in each round."""
    filters: Any = warnings.filters
    filters.insert(0, _FILTER)
    try:
        yield
    finally:
        if _FILTER in filters:
            filters.remove(_FILTER)
