"""The library's cache of files that can be rebuilt: the folder gossip-sgd in $XDG_CACHE_HOME, which is ~/.cache by default."""

import logging
import os
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import BinaryIO

from graphs.atomic_write import write_atomically

log = logging.getLogger("gossip.cache_folder")  # users configure it by this name


def cache_folder() -> Path:
    """Return the cache folder. For a user without a home directory, it is in the temporary directory."""
    try:
        home = Path.home() / ".cache"
    except RuntimeError:
        home = Path(tempfile.gettempdir())
    return Path(os.environ.get("XDG_CACHE_HOME") or home, "gossip-sgd")


def keep(file: Path, write: Callable[[BinaryIO], object], *, private: bool = False) -> None:
    """Create a cache file with `write_atomically`. If the folder cannot be written, only log that.

    Only its owner may read a `private` file, such as a copy of a user's data.
    """
    try:
        file.parent.mkdir(parents=True, exist_ok=True)
        write_atomically(file, write, private=private, durable=True)
    except OSError as error:
        log.info("%s is made again in the next process: %s", file, error)
