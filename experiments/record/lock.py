"""A lock that allows one writer per folder. It names the process that holds it, and is released even if that is killed."""

import contextlib
import logging
import os
import socket
import sys
from collections.abc import Iterator
from pathlib import Path

from experiments.record.files import printable

LOCK = ".lock"
_OPEN = os.O_RDWR | getattr(os, "O_NOFOLLOW", 0) | getattr(os, "O_NONBLOCK", 0)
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
    if folder in _held:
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
        if sys.platform == "win32":  # it removes no file that is open
            with contextlib.suppress(OSError):
                os.unlink(folder / LOCK)


def is_held_by_another(folder: Path) -> bool:
    """Return whether another process holds the lock of a folder, without writing into it."""
    if folder.resolve() in _held:
        return False
    try:
        handle = os.open(folder / LOCK, _OPEN)
        try:
            return not _try_to_lock(handle)
        finally:
            os.close(handle)
    except OSError:
        return False


def _try_to_lock(handle: int) -> bool:
    """Lock an open file until it is closed. A `FileLock` would add an audit hook, which slows the whole process for good."""
    import filelock  # here, as the import adds an exit handler to the process

    return filelock.lock_descriptor(handle, blocking=False)


def _acquire(path: Path) -> int:
    """Lock the file at `path`, write this process's id into it, and return its file descriptor."""
    while True:
        handle = os.open(path, _OPEN | os.O_CREAT, 0o644)
        try:
            is_locked = _try_to_lock(handle)
        except OSError as error:  # the file system has no locks
            log.info("cannot lock %s, continuing without a lock (%s)", path, error)
            return handle
        if not is_locked:
            holder = _read_holder(handle) or "another process"
            os.close(handle)
            raise Locked(
                f"{path.parent} is in use by {holder}. Only one run or sweep can write to a folder at a time. Wait for that "
                "process, stop it, or choose another folder (hydra.run.dir, hydra.sweep.dir)"
            )
        if _is_open_as(handle, path):
            break
        os.close(handle)  # its holder has just removed it
    if previous_holder := _read_holder(handle):
        print(
            f"note: {path.parent} was in use by {previous_holder}, which has ended without releasing its lock",
            file=sys.stderr,
            flush=True,
        )
    os.ftruncate(handle, 0)
    os.lseek(handle, 0, os.SEEK_SET)
    os.write(handle, f"process {os.getpid()} on {socket.gethostname()}".encode())
    return handle


def _read_holder(handle: int) -> str:
    with contextlib.suppress(PermissionError):  # Windows lets only the holder read a locked file
        return printable(os.read(handle, 200).decode(errors="replace"))
    return ""


def _is_open_as(handle: int, path: Path) -> bool:
    """Return whether the file descriptor `handle` still refers to the file at `path`."""
    with contextlib.suppress(FileNotFoundError):
        return os.path.samestat(os.fstat(handle), os.stat(path, follow_symlinks=False))
    return False
