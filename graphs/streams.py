"""Seeded random generators. They use NumPy's `RandomState`, whose stream is frozen, so all workers draw the same numbers."""

import threading

import numpy as np

from graphs.numbers import whole

_reused = threading.local()


def stream(seed: int, *more: int) -> np.random.RandomState:
    """Return a generator seeded with `seed` and `more`, each below 2³². None is rejected, as workers would draw differently."""
    seed = _checked_seed(seed)
    return np.random.RandomState([seed, *more] if more else seed)


def stream_of_round(seed: int, k: int, *more: int) -> np.random.RandomState:
    """Return the generator for round k, equal to `stream(seed, k % 2³², k // 2³², *more)`.

    It is valid only until this thread's next call, because reseeding a `RandomState` is twenty times as fast as creating one.
    """
    if not hasattr(_reused, "random"):
        _reused.random = np.random.RandomState(0)
    _reused.random.seed([_checked_seed(seed), k % 2**32, k >> 32, *more])
    return _reused.random


def _checked_seed(seed: int) -> int:
    seed = whole("seed", seed, 0)
    if seed >= 2**32:
        raise ValueError(f"seed must be below 2³², the limit of NumPy's RandomState, got {seed}")
    return seed
