"""Lets the code of a task start processes, such as those of a `DataLoader`."""

import multiprocessing
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

# Python has no public way to change the default without choosing it, after which a user's `set_start_method` would raise.
_CHOOSER: Any = vars(multiprocessing.context)["_default_context"]


@contextmanager
def forking_by_default() -> Iterator[None]:
    """On Linux, start processes by `fork` instead of `forkserver`. Afterwards restore the start method, even if it was unset.

    A fork server cannot import the classes of a task's file, and it would run the top level of a user's script again.
    """
    default = _CHOOSER._default_context
    if default.get_start_method() == "fork":  # an enclosing block, or one in another thread, restores it
        yield
        return
    previous = multiprocessing.get_start_method(allow_none=True)
    if sys.platform == "linux" and previous in (None, "forkserver"):  # the first lock of tqdm sets the latter
        _CHOOSER._default_context = multiprocessing.get_context("fork")
        multiprocessing.set_start_method(None, force=True)
    try:
        yield
    finally:
        _CHOOSER._default_context = default
        multiprocessing.set_start_method(previous, force=True)
