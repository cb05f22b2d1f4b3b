"""The library's cache of files that can be rebuilt: the folder gossip-sgd in $XDG_CACHE_HOME, which is ~/.cache by default."""

import contextlib
import logging
import os
import tempfile
from collections.abc import Callable
from pathlib import Path
from uuid import uuid4

log = logging.getLogger("gossip.cache_folder")  # users configure it by this name


def cache_folder() -> Path:
    """Return the cache folder. For a user without a home directory, it is in the temporary directory."""
    try:
        home = Path.home() / ".cache"
    except RuntimeError:
        home = Path(tempfile.gettempdir())
    return Path(os.environ.get("XDG_CACHE_HOME") or home, "gossip-sgd")


def keep(file: Path, write: Callable[[Path], object], *, private: bool = False) -> None:
    """Create a cache file atomically by calling `write(path)`. If the folder cannot be written, only log that.

    Only its owner may read a `private` file, such as a copy of a user's data.
    """
    # The name is random, because containers that share a home directory can have equal process ids.
    temporary = file.with_name(f"{uuid4().hex}.{file.name}")
    try:
        file.parent.mkdir(parents=True, exist_ok=True)
        if private:
            temporary.touch(0o600)
        write(temporary)
        with temporary.open("rb+") as written:
            os.fsync(
                written.fileno()
            )  # otherwise a crash of the host could leave an incomplete file under the final name
        temporary.replace(file)
    except OSError as error:
        log.info("%s is made again in the next process: %s", file, error)
    finally:  # also after Ctrl-C
        with contextlib.suppress(OSError):
            temporary.unlink()
