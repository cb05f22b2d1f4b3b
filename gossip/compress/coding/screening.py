"""Checks the values of all layers of a message at once, so that built-in compressors can skip their checks for each layer.

A compressor reads from the device whether its rows are finite, and whether their squares would under- or overflow. Each such
read is a host synchronization. Rows are called ordinary if their magnitudes guarantee that all these checks pass.
"""

from collections.abc import Generator
from contextlib import contextmanager
from contextvars import ContextVar

import torch
from torch import Tensor

# Every norm of a row whose largest magnitude lies between these limits is in the range that `in_range` accepts.
LEAST = 2.0**-27
MOST = 2.0**20
_screened = ContextVar("screened", default=False)


def are_ordinary(peaks: Tensor) -> bool:
    """Return whether rows with these largest magnitudes are safe to compress unchecked. float16, with its narrow range, never is.

    >>> are_ordinary(torch.tensor([0.0, 1e-3])), are_ordinary(torch.tensor([1e-20])), are_ordinary(torch.tensor([torch.nan]))
    (True, False, False)
    """
    if peaks.dtype == torch.float16:
        return False
    return bool(((peaks == 0) | (peaks >= LEAST) & (peaks <= MOST)).all())


@contextmanager
def screened(ordinary: bool) -> Generator[None]:
    """Let compressors skip their finiteness and range checks within this context, if `ordinary` is true."""
    token = _screened.set(ordinary)
    try:
        yield
    finally:
        _screened.reset(token)


def is_screened() -> bool:
    """Return whether the rows that are being compressed have already been checked for finiteness and range."""
    return _screened.get()
