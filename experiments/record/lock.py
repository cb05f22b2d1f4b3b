"""A lock that allows one writer per folder. It names the process that holds it, and is released even if that is killed."""

import contextlib
import logging
import os
import socket
import sys
from collections.abc import Iterator
from pathlib import Path

from experiments.record.files import printable

try:
    import fcntl
except ImportError:  # on Windows a second writer is not noticed
    fcntl = None

LOCK = ".lock"
_held: set[Path] = set()
log = logging.getLogger(__name__)


class Locked(ValueError):
    """Another process writes into the folder."""


@contextlib.contextmanager
def hold(folder: Path) -> Iterator[None]:
    """Hold the lock of an existing folder; further `hold`s in the same process do nothing.

    The lock of a process that has died is taken over, with a note on the console.

    Raises:
        Locked: another process, which the message names, holds the lock.
    """
    folder = folder.resolve()
    if fcntl is None or folder in _held:
        yield
        return
    handle = _acquire(folder / LOCK)
    _held.add(folder)
    try:
        yield
    finally:
        _held.discard(folder)
        # Unlink before unlocking, so that nobody locks a file that is about to vanish.
        with contextlib.suppress(OSError):
            if _is_open_as(handle, folder / LOCK):
                os.unlink(folder / LOCK)
        os.close(handle)


def _is_held_by_another(folder: Path) -> bool:
    """Return whether another process holds the lock of a folder, without writing into it."""
    if fcntl is None or folder.resolve() in _held:
        return False
    try:
        handle = os.open(folder / LOCK, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
        try:
            fcntl.flock(handle, fcntl.LOCK_SH | fcntl.LOCK_NB)
        finally:
            os.close(handle)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False


def _acquire(path: Path) -> int:
    """Lock the file at `path`, write this process's id into it, and return its file descriptor."""
    flags = os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_NONBLOCK
    while True:
        handle = os.open(path, flags, 0o644)
        try:
            fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)  # pyrefly: ignore
        except BlockingIOError:
            holder = printable(os.read(handle, 200).decode(errors="replace")) or "another process"
            os.close(handle)
            raise Locked(
                f"{path.parent} is in use by {holder}. Only one run or sweep can write to a folder at a time. Wait for that "
                "process, stop it, or choose another folder (hydra.run.dir, hydra.sweep.dir)"
            ) from None
        except OSError as error:  # the file system has no locks
            log.info("cannot lock %s, continuing without a lock (%s)", path, error)
            return handle
        if _is_open_as(handle, path):
            break
        os.close(handle)  # its holder has just removed it
    if previous_holder := printable(os.read(handle, 200).decode(errors="replace")):
        print(
            f"note: {path.parent} was in use by {previous_holder}, which has ended without releasing its lock",
            file=sys.stderr,
            flush=True,
        )
    os.ftruncate(handle, 0)
    os.pwrite(handle, f"process {os.getpid()} on {socket.gethostname()}".encode(), 0)
    return handle


def _is_open_as(handle: int, path: Path) -> bool:
    """Return whether the file descriptor `handle` still refers to the file at `path`."""
    with contextlib.suppress(FileNotFoundError):
        return os.path.samestat(os.fstat(handle), os.stat(path, follow_symlinks=False))
    return False
