"""Replaces a file by a complete one, also while other runs save to the same path, as a job does that was submitted twice.

Each save writes a draft with a name of its own, `NAME.TOKEN.part`, and renames it. So the last save to end wins, and none waits.
A draft is locked while it is written, and any later save removes one that is not. Where locks do not work, a save may thus
remove the draft of a living run. That run gets an error, and the path still holds a whole file.
"""

import contextlib
import os
import re
import shutil
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Self

from gossip.checkpoint.rotation import append_note, plan_rotation
from gossip.checkpoint.writer import Writer
from gossip.network.transports.transport import OutOfStep, PeerError

try:
    import fcntl
except ImportError:  # Windows refuses to remove an open file, which serves as well
    fcntl = None


class Draft:
    """An unfinished file beside `path`. Leaving its `with` block removes it, unless it was committed.

    Args:
        writer: must still have the right to replace the file at the commit.

    Raises:
        OSError: the file cannot be created.
    """

    def __init__(self, path: Path, writer: Writer | None = None) -> None:
        self._path, self._writer = path, writer
        with _explain_errors(path):
            path.parent.mkdir(parents=True, exist_ok=True)
            self._found_drafts = bool(_list_drafts(path))
            remove_abandoned_drafts(path)
            self._name, self._file = _create_draft(path)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        with contextlib.suppress(OSError):  # on a full disk, closing fails to flush
            self._file.close()
        with contextlib.suppress(OSError):
            self._name.unlink(missing_ok=True)

    @contextlib.contextmanager
    def committing(self, keep: int = 0) -> Iterator[IO[bytes]]:
        """The open file. After the block it takes the place of `path`, of which `keep` former files are kept."""
        with _explain_errors(self._path):
            yield self._file
            former: list[Path] = []
            if keep:
                is_disturbed = self._found_drafts or len(_list_drafts(self._path)) > 1
                former, note = plan_rotation(self._path, keep, is_disturbed)
                append_note(self._file, note)
            self._file.flush()
            os.fsync(self._file.fileno())
            if self._writer is not None:
                self._writer.check(self._path)
            if not self._name.exists():
                raise OSError(f"its draft {self._name.name} was removed, perhaps by another run that saves there")
            _keep_former(self._path, former)
            if fcntl is None:  # Windows renames no open file; elsewhere it stays locked until it has its name
                self._file.close()
            self._name.replace(self._path)


@contextlib.contextmanager
def replace_atomically(path: Path, keep: int = 0, writer: Writer | None = None) -> Iterator[IO[bytes]]:
    """A file that takes the place of `path` once it is complete and on disk."""
    with Draft(path, writer) as draft, draft.committing(keep) as file:
        yield file


def remove_abandoned_drafts(path: Path) -> bool:
    """Remove the drafts of killed saves. Returns whether none is left, so that no save that has begun can commit any more."""
    removed = [_remove_unless_locked(each) for each in _list_drafts(path)]
    return all(removed)


def _list_drafts(path: Path) -> list[Path]:
    pattern = re.compile(rf"{re.escape(path.name)}(\.[0-9a-f]{{12}})?\.part")  # without a token before 0.4.0
    return [each for each in path.parent.iterdir() if pattern.fullmatch(each.name)]


def _remove_unless_locked(draft: Path) -> bool:
    try:
        if fcntl is None:
            draft.unlink()
            return True
        with draft.open("r+b") as file:
            if not _try_lock(file):
                return False
            draft.unlink()  # under the lock, see `_create_draft`
    except FileNotFoundError:  # committed or removed meanwhile
        pass
    except OSError:  # open on Windows, or another user's
        return False
    return True


def _create_draft(path: Path) -> tuple[Path, IO[bytes]]:
    """A new, locked file. Between its creation and its lock, another save may take it for abandoned; then make another."""
    for _ in range(100):
        name = path.with_name(f"{path.name}.{uuid.uuid4().hex[:12]}.part")
        file = name.open("x+b")
        if _try_lock(file) and name.exists():
            return name, file
        file.close()
    raise OSError("its drafts are removed as soon as they are made")


def _try_lock(file: IO[bytes]) -> bool:
    """False if somebody else has the lock. Unlike lockf, flock also tells the threads of one process apart."""
    try:
        if fcntl is not None:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:  # others come from a file system without locks
        return not isinstance(error, BlockingIOError)
    return True


def _keep_former(path: Path, names: list[Path]) -> None:
    """Give each former file the next of these names. The newest file always has a name: for a moment it has both."""
    former = [path, *names]
    for newer, older in zip(former[-2:0:-1], former[:1:-1]):
        with contextlib.suppress(FileNotFoundError):
            newer.replace(older)
    if not (names and path.exists()):
        return
    former[1].unlink(missing_ok=True)  # after a crash it may be a link to the newest file
    try:
        os.link(path, former[1])
    except (FileExistsError, FileNotFoundError):  # another run has just made the link, or replaced the file
        pass
    except OSError:  # the file system has no hard links
        with path.open("rb") as newest, replace_atomically(former[1]) as copy:
            shutil.copyfileobj(newest, copy)


@contextlib.contextmanager
def _explain_errors(path: Path) -> Iterator[None]:
    try:
        yield
    except (PeerError, OutOfStep):
        raise
    except (OSError, RuntimeError) as error:  # torch raises RuntimeError after a failed write
        cause = error.__context__ if isinstance(error.__context__, OSError) else error
        raise OSError(
            f"The checkpoint {path} could not be written ({cause}). The former one is as it was. Give a file on a disk "
            "with free space, in a folder that may be written to."
        ) from error
