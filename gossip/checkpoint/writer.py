"""One writer for a checkpoint of a run that outlives its workers, some of which may only seem to be lost."""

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
except ImportError:  # on Windows, a second run is not noticed
    fcntl = None

PATIENCE = 3.0  # seconds for which a run that is ending may still hold a checkpoint
_HELD = 4  # the most recent paths stay locked
_locks: dict[Path, IO[str]] = {}  # closing any other handle of such a file would release its lock


class GivenUp(PeerError):
    """Other workers have gone on in place of these, which must neither train nor write any more."""


class Writer:
    """The right of one generation of a run to replace a checkpoint; rank 0 uses it.

    The file `.NAME.writer` names the writer, which keeps it locked. A later generation of the run takes over at any time, and
    another run once the lock is free. A writer creates its unfinished file, then checks its right, and then renames the file. Its
    successor first takes the right and then removes all unfinished files. So a writer that was suspended in between fails, too.

    Args:
        run: names the run, through all its restarts.
        generation: grows with every restart and change of members.
        verify: raises `GivenUp` if the run is known to go on elsewhere.
    """

    def __init__(self, run: str, generation: list[int], verify: Callable[[], None] = lambda: None) -> None:
        self.run, self.generation, self.verify = run, generation, verify
        self.token = uuid.uuid4().hex[:12]

    def take(self, path: Path) -> None:
        """Become the writer of a checkpoint.

        Raises:
            GivenUp: a later generation has written it.
            OSError: another run, which is alive, writes it.
        """
        self.verify()
        note, deadline = _get_note_path(path), time.monotonic() + PATIENCE
        while (holder := _read_holder(note)) and holder["run"] != self.run and holder["locked"]:
            if time.monotonic() > deadline:
                raise OSError(
                    f"{path} is the checkpoint of another run, which is alive ({holder['process']}). A checkpoint has one "
                    "writer at a time. End that run, or give this one another file."
                )
            time.sleep(0.1)
        self._refuse_later(path, holder)
        path.parent.mkdir(parents=True, exist_ok=True)
        unfinished = path.with_name(f"{path.name}.{self.token}.part")
        file, process = unfinished.open("w+"), f"process {os.getpid()} on {socket.gethostname()}"
        json.dump({"version": 1, "run": self.run, "generation": self.generation, "process": process}, file)
        file.flush()
        _is_locked(file)
        self._refuse_later(path, _read_holder(note))
        unfinished.replace(note)
        if former := _locks.pop(note, None):
            former.close()
        _locks[note] = file
        if len(_locks) > _HELD:
            _locks.pop(next(iter(_locks))).close()
        for other in path.parent.iterdir():
            if re.fullmatch(rf"{re.escape(path.name)}(\.[0-9a-f]{{12}})?\.part", other.name):
                other.unlink(missing_ok=True)

    def check(self, path: Path) -> None:
        """Raise `GivenUp` unless this is still the writer."""
        self.verify()
        holder = _read_holder(_get_note_path(path))
        if holder and (holder["run"], holder["generation"]) != (self.run, self.generation):
            raise _make_given_up_error(path, holder)

    def _refuse_later(self, path: Path, holder: dict | None) -> None:
        if holder and holder["run"] == self.run and holder["generation"] > self.generation:
            raise _make_given_up_error(path, holder)


def release_locks() -> None:
    """Let other runs write the checkpoints that this process has written."""
    while _locks:
        _locks.popitem()[1].close()


def _make_given_up_error(path: Path, holder: dict) -> GivenUp:
    return GivenUp(
        f"These workers were given up, and {holder['process']} writes {path} now. An older state never replaces a newer one. "
        "Start them again, and they join the run."
    )


def _get_note_path(path: Path) -> Path:
    return path.parent.resolve() / f".{path.name}.writer"


def _read_holder(note: Path) -> dict | None:
    """The writer that a note names, and whether another process has it "locked"; None if it is missing or damaged."""
    with contextlib.suppress(FileNotFoundError, ValueError, KeyError, TypeError), contextlib.ExitStack() as stack:
        file = _locks.get(note)
        if file is None or not os.path.samestat(os.fstat(file.fileno()), note.stat()):
            file = stack.enter_context(note.open("r+"))
        file.seek(0)
        said = json.load(file)
        return {key: said[key] for key in ("run", "generation", "process")} | {"locked": _is_locked(file)}
    return None


def _is_locked(file: IO[str]) -> bool:
    """Lock a file, unless another process has. Unlike those of flock, these locks do not pass to forked children."""
    try:
        if fcntl is not None:
            fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:  # others come from a file system without locks
        return isinstance(error, BlockingIOError | PermissionError)
    return False
