"""One check of all layers of a message, which replaces the checks of the built-in compressors for each layer.

A compressor reads from the device whether its rows are finite, and whether their squares would under- or overflow. Each such
read makes the host wait. Rows that are ordinary pass all these checks, so the compressor may skip them.
"""

from collections.abc import Generator
from contextlib import contextmanager
from contextvars import ContextVar

import torch
from torch import Tensor

# Every norm of a row whose largest magnitude lies between these limits is in the range that `in_range` accepts.
LEAST, MOST = 2.0**-27, 2.0**20
_screened = ContextVar("screened", default=False)


def are_ordinary(peaks: Tensor) -> bool:
    """Whether rows with these largest magnitudes need no further check. Rows in float16 always do, as its range is narrow.

    >>> are_ordinary(torch.tensor([0.0, 1e-3])), are_ordinary(torch.tensor([1e-20])), are_ordinary(torch.tensor([torch.nan]))
    (True, False, False)
    """
    if peaks.dtype == torch.float16:
        return False
    return bool(((peaks == 0) | (peaks >= LEAST) & (peaks <= MOST)).all())


@contextmanager
def screened(ordinary: bool) -> Generator[None]:
    """A block in which compressors skip their checks if the rows are known to be ordinary."""
    token = _screened.set(ordinary)
    try:
        yield
    finally:
        _screened.reset(token)


def is_screened() -> bool:
    """Whether the rows that are being compressed are known to be ordinary."""
    return _screened.get()
