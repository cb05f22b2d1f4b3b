"""Writes a file so that no process sees a part of it.

Only the standard library is imported here: `experiments` loads this file without importing torch.
"""

import contextlib
import os
from collections.abc import Callable
from pathlib import Path
from typing import BinaryIO
from uuid import uuid4


def write_atomically(
    path: Path, write: Callable[[BinaryIO], object], *, private: bool = False, durable: bool = False
) -> None:
    """Call `write` on a temporary file, then rename it to `path`. A link at `path` is replaced, and its target is left alone.

    After an error or Ctrl-C, `path` is unchanged and the temporary file is gone.

    Args:
        private: whether only its owner may read the file.
        durable: whether to wait for the disk, so that even a crash of the host leaves no incomplete file at `path`.
    """
    # The name is random, because containers that share a folder can have equal process ids.
    temporary = path.with_name(f".{path.name}.{uuid4().hex[:12]}")
    mode = 0o600 if private else 0o666
    try:
        with open(temporary, "xb", opener=lambda name, flags: os.open(name, flags, mode)) as file:
            write(file)
            if durable:
                file.flush()
                os.fsync(file.fileno())
        temporary.replace(path)
    except BaseException:
        with contextlib.suppress(OSError):
            temporary.unlink()
        raise
