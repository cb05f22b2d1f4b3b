"""Context managers for trial runs that only measure something, such as the length of a run or the sizes of its messages."""

import contextlib
import random
import warnings
from collections.abc import Iterator

import numpy as np
import torch

from gossip.utils.once import in_trial


@contextlib.contextmanager
def dry_run() -> Iterator[None]:
    """Disable autograd, hide warnings (the real run repeats them), and restore the global random generators afterwards."""
    with keep_generators(), in_trial(), torch.no_grad(), warnings.catch_warnings(action="ignore"):
        yield


@contextlib.contextmanager
def keep_generators() -> Iterator[None]:
    """Restore the global random generators of Python, NumPy and torch (CPU) on exit."""
    python_state = random.getstate()
    numpy_state = np.random.get_state()  # noqa: NPY002
    try:
        with torch.random.fork_rng(devices=[]):
            yield
    finally:
        random.setstate(python_state)
        np.random.set_state(numpy_state)  # noqa: NPY002
