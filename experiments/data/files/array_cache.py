"""Caches arrays on disk that take seconds to load. Importing scikit-learn, for example, takes as long as importing torch."""

import logging
from collections.abc import Callable

import numpy as np

from gossip.utils.cache_folder import cache_folder, keep

log = logging.getLogger(__name__)

_ANNOUNCED = 10**9  # bytes that may matter to the quota of a home directory


def kept(name: str, load: Callable[[], tuple[np.ndarray, ...]], *, count: int | None = None) -> tuple[np.ndarray, ...]:
    """Return the arrays cached under `name` in `cache_folder()`. On a cache miss, call `load` and cache its result.

    With `count`, the number of arrays, a second reading also finds damage to the file's list of arrays or to their shapes.
    """
    file = cache_folder() / "arrays" / f"{name}.npz"
    try:
        with file.open("rb") as opened, np.load(opened) as archive:
            if count is not None and (len(archive) != count or archive.zip.testzip()):
                raise ValueError(f"{file} is damaged")
            return tuple(archive.values())
    except MemoryError:  # loading the source would need more
        raise
    except Exception:  # missing, or damaged: zipfile and NumPy have many errors for that
        arrays = load()
    size = sum(array.nbytes for array in arrays)
    if size >= _ANNOUNCED:
        log.warning(
            "Caching %.1f GB in %s. You may delete it, or set XDG_CACHE_HOME to another folder.", size / 1e9, file
        )
    keep(file, lambda part: np.savez(part, *arrays), private=True)
    return arrays
