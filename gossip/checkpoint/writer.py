"""Ensures that a checkpoint of a fault-tolerant run has one writer, even if workers that were declared lost are still alive."""

import contextlib
import json
import os
import re
import socket
import time
import uuid
from collections.abc import Callable
from pathlib import Path
from typing import IO

from gossip.network.transports.transport import PeerError

try:
    import fcntl
except ImportError:  # without locks, as on Windows, a second run is not detected
    fcntl = None

PATIENCE = 3.0  # seconds to wait for the lock of another run, which may be about to exit
_HELD = 4  # the number of most recently written paths that stay locked
_locks: dict[
    Path, IO[str]
] = {}  # these handles are reused, because closing any other handle of a file releases its lock


class GivenUp(PeerError):
    """The run has continued without these workers, so they must stop training and writing checkpoints."""


class Writer:
    """The right of one generation of a run to replace a checkpoint; rank 0 uses it.

    The file `.NAME.writer` names the writer, which keeps it locked. A later generation of the run takes over at any time, and
    another run once the lock is free. A writer creates its unfinished file, then checks its right, and then renames the file. Its
    successor first takes the right and then removes all unfinished files. So a writer that was suspended in between fails, too.

    Args:
        run: an id of the run that stays the same across restarts.
        generation: increases with every restart and every change of members.
        verify: a function that raises `GivenUp` if the run is known to continue elsewhere.
    """

    def __init__(self, run: str, generation: list[int], verify: Callable[[], None] = lambda: None) -> None:
        self.run = run
        self.generation = generation
        self.verify = verify
        self.token = uuid.uuid4().hex[:12]

    def take(self, path: Path) -> None:
        """Acquire the right to write the checkpoint at `path`.

        Raises:
            GivenUp: a later generation has written it.
            OSError: another active run writes it.
        """
        self.verify()
        note = _get_note_path(path)
        deadline = time.monotonic() + PATIENCE
        while (holder := _read_holder(note)) and holder["run"] != self.run and holder["locked"]:
            if time.monotonic() > deadline:
                raise OSError(
                    f"{path} is the checkpoint of another run, which is alive ({holder['process']}). Stop that run, or save to "
                    "another file."
                )
            time.sleep(0.1)
        self._refuse_later(path, holder)
        path.parent.mkdir(parents=True, exist_ok=True)
        unfinished = path.with_name(f"{path.name}.{self.token}.part")
        file = unfinished.open("w+")
        process = f"process {os.getpid()} on {socket.gethostname()}"
        json.dump({"version": 1, "run": self.run, "generation": self.generation, "process": process}, file)
        file.flush()
        _lock_and_report_conflict(file)
        self._refuse_later(path, _read_holder(note))
        unfinished.replace(note)
        if previous_file := _locks.pop(note, None):
            previous_file.close()
        _locks[note] = file
        if len(_locks) > _HELD:
            _locks.pop(next(iter(_locks))).close()
        for other in path.parent.iterdir():
            if re.fullmatch(rf"{re.escape(path.name)}(\.[0-9a-f]{{12}})?\.part", other.name):
                other.unlink(missing_ok=True)

    def check(self, path: Path) -> None:
        """Raise `GivenUp` if another run or generation has taken over the checkpoint at `path`."""
        self.verify()
        holder = _read_holder(_get_note_path(path))
        if holder and (holder["run"], holder["generation"]) != (self.run, self.generation):
            raise _make_given_up_error(path, holder)

    def _refuse_later(self, path: Path, holder: dict | None) -> None:
        """Raise `GivenUp` if the current writer is a later generation of this run."""
        if holder and holder["run"] == self.run and holder["generation"] > self.generation:
            raise _make_given_up_error(path, holder)


def release_locks() -> None:
    """Release this process's checkpoint locks, so that other runs can write to those paths."""
    while _locks:
        _locks.popitem()[1].close()


def _make_given_up_error(path: Path, holder: dict) -> GivenUp:
    return GivenUp(
        f"These workers were given up as lost, and {holder['process']} writes {path} now. Their older state must not replace "
        "it. Restart them to rejoin the run."
    )


def _get_note_path(path: Path) -> Path:
    return path.parent.resolve() / f".{path.name}.writer"


def _read_holder(note: Path) -> dict | None:
    """Read the current writer from a `.writer` file, or return None if the file is missing or damaged.

    The entry "locked" says whether another process holds the file's lock.
    """
    with contextlib.suppress(FileNotFoundError, ValueError, KeyError, TypeError), contextlib.ExitStack() as stack:
        file = _locks.get(note)
        if file is None or not os.path.samestat(os.fstat(file.fileno()), note.stat()):
            file = stack.enter_context(note.open("r+"))
        file.seek(0)
        fields = json.load(file)
        holder = {key: fields[key] for key in ("run", "generation", "process")}
        return holder | {"locked": _lock_and_report_conflict(file)}
    return None


def _lock_and_report_conflict(file: IO[str]) -> bool:
    """Try to lock a file, and return whether another process already holds the lock.

    Unlike the locks of flock, those of lockf are not inherited by forked children.
    """
    try:
        if fcntl is not None:
            fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:  # any error but these two means that the file system has no locks
        return isinstance(error, BlockingIOError | PermissionError)
    return False
