"""Remembers the files that runs have added to their data folders, such as caches, so that these do not count as data.

A run with user code *watches* its data folders. It lists their data files in a watch file, which it keeps locked. Any other file
that appears in such a folder before the watch ends counts as added, also for jobs that run in other processes at the same time.
The run touches its watch file regularly. If it is killed, the last touch separates its files from those the user adds later.

An added file is remembered by a stamp of its name, inode, size and time of modification. So it stays an added file if the
folder is renamed, and it becomes data if it is edited between runs, or in a copy of the folder. Nothing is written
into the user's folder.
"""

import contextlib
import hashlib
import json
import logging
import os
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from contextvars import ContextVar
from pathlib import Path
from typing import IO
from uuid import uuid4

from experiments.record.files import printable

try:
    import fcntl
except ImportError:
    fcntl = None

File = tuple[str, str]  # the name relative to the data folder, and the path
STAMPS = "stamps"  # a file with a line for each added file
HEARTBEAT_SECONDS = 1.0  # the time between two touches of a watch file
log = logging.getLogger(__name__)
_watched: ContextVar[frozenset[str]] = ContextVar("watched", default=frozenset())
_announced: set[str] = set()


@contextlib.contextmanager
def watch(root: str, list_files: Callable[[str], Sequence[File]]) -> Iterator[None]:
    """Treat the files that appear in `root` within this context as added by the run. The folder need not exist yet."""
    root = os.path.realpath(root)
    if root in _watched.get():
        yield
        return
    data = {name for name, _ in leave_out(root, list_files(root))}
    with contextlib.ExitStack() as stack:
        try:
            stack.enter_context(_publish_watch(root, data))
        except OSError as error:
            log.info("cannot tell other runs which files this run adds to %s: %s", root, error)
        token = _watched.set(_watched.get() | {root})
        try:
            yield
        finally:
            _watched.reset(token)
            _remember(root, [file for file in list_files(root) if file[0] not in data])


def leave_out(root: str, files: Sequence[File]) -> list[File]:
    """Return the `files` of the folder `root` without those that runs have added. Also clean up the watches of killed runs."""
    root = os.path.realpath(root)
    added: set[File] = set()
    for path in _find_store().glob(f"{_hash(root)}.*.json"):
        with contextlib.suppress(OSError, ValueError), path.open("rb") as handle:  # the watch may just have ended
            data = set(json.load(handle))
            new = [file for file in files if file[0] not in data]
            if _is_locked(handle):
                added.update(new)
                continue
            ended = os.fstat(handle.fileno()).st_mtime + 2 * HEARTBEAT_SECONDS
            new = [file for file in new if _has_changed_before(file, ended)]
            added.update(new)
            _remember(root, new)
            path.unlink()
    stamps = _read_stamps()  # Read these last, because a watch that ends meanwhile stores its stamps first.
    # Comparing the names first avoids a `stat` of every file in a large folder.
    if names := {stamp.partition(":")[0] for stamp in stamps}:
        added.update(file for file in files if _hash(file[0]) in names and _make_stamp(file) in stamps)
    return [file for file in files if file not in added]


@contextlib.contextmanager
def _publish_watch(root: str, data: set[str]) -> Iterator[None]:
    """Within this context, keep a locked watch file that tells other processes which files in `root` are `data`."""
    path = _find_store() / f"{_hash(root)}.{uuid4().hex}.json"
    path.parent.mkdir(parents=True, exist_ok=True)
    try:
        with path.open("w", encoding="ascii") as handle:
            if fcntl is not None:
                with contextlib.suppress(OSError):  # the file system has no locks
                    # Lock before writing: readers test the lock only once they can parse the list.
                    fcntl.flock(handle, fcntl.LOCK_EX)
            json.dump(sorted(data), handle)
            handle.flush()
            with _keep_touching(path):
                yield
    finally:
        with contextlib.suppress(OSError):
            path.unlink()


@contextlib.contextmanager
def _keep_touching(path: Path) -> Iterator[None]:
    stopped = threading.Event()

    def touch() -> None:
        while not stopped.wait(HEARTBEAT_SECONDS):
            with contextlib.suppress(OSError):
                os.utime(path)

    thread = threading.Thread(target=touch, name="gossip data watch", daemon=True)
    thread.start()
    try:
        yield
    finally:
        stopped.set()
        thread.join(HEARTBEAT_SECONDS)


def _has_changed_before(file: File, moment: float) -> bool:
    """Return whether a file was last written or moved before `moment`. This uses ctime, because a copy can preserve mtime."""
    try:
        return os.stat(file[1]).st_ctime <= moment
    except OSError:
        return False


def _is_locked(handle: IO[bytes]) -> bool:
    """Return whether a watch file is locked, which means that its run is alive. Return False on systems without locks."""
    try:
        if fcntl is not None:
            fcntl.flock(handle, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False


def _remember(root: str, files: Sequence[File]) -> None:
    """Store the stamps of added files, and tell the user once for each folder."""
    known = _read_stamps() if files else set()
    new = {stamp: file[0] for file in files if (stamp := _make_stamp(file)) and stamp not in known}
    if not new:
        return
    try:
        with open(_find_store() / STAMPS, "ab") as handle:
            if fcntl is not None:
                with contextlib.suppress(OSError):  # appending is not atomic on network file systems
                    fcntl.flock(handle, fcntl.LOCK_EX)
            handle.write("".join(f"\n{stamp}" for stamp in new).encode())
        outcome = "They do not count as data when deciding whether two runs used the same data"
    except OSError as error:
        outcome = f"They count as a change of the data, because the list of such files cannot be saved ({error})"
    if root not in _announced:
        _announced.add(root)
        example = os.path.normpath(next(iter(new.values())))
        text = f"note: files such as {example} have appeared in {root} during a run. {outcome}."
        print(printable(text, 2000), file=sys.stderr, flush=True)


def _read_stamps() -> set[str]:
    try:
        return set((_find_store() / STAMPS).read_text(encoding="ascii", errors="replace").split())
    except OSError:
        return set()


def _make_stamp(file: File) -> str | None:
    """Return a hash of a file's name, inode, size and mtime, or None if the file has vanished, as temporary files do."""
    name, path = file
    try:
        stat = os.stat(path)
    except OSError:
        return None
    return f"{_hash(name)}:{_hash((stat.st_ino, stat.st_size, stat.st_mtime_ns))}"


def _hash(value: object) -> str:
    return hashlib.sha256(ascii(value).encode()).hexdigest()[:16]


def _find_store() -> Path:
    from gossip.utils.cache_folder import cache_folder  # here, as it imports torch, which `compare` does not need

    return cache_folder() / "added"
