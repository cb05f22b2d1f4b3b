"""Replaces a file atomically, even while other runs save to the same path, as a job that was submitted twice does.

Each save writes a draft, a temporary file with the unique name `NAME.TOKEN.part`, and renames it. So the last save to finish
wins, and no save waits. A draft is locked while it is written, and any later save removes drafts that are not locked. Where locks
do not work, a save may therefore remove the draft of an active run. That run gets an error, and the path keeps a whole file.
"""

import contextlib
import os
import re
import shutil
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Self

from gossip.checkpoint.rotation import append_note, mark_as_backup, plan_rotation
from gossip.checkpoint.writer import Writer
from gossip.network.transports.transport import OutOfStep, PeerError

try:
    import fcntl
except ImportError:  # Windows refuses to remove an open file, which works like a lock
    fcntl = None


class Draft:
    """A temporary file that will replace `path`. Leaving its `with` block removes it, unless it was committed.

    Args:
        writer: if given, the commit fails unless this writer still has the right to replace `path`.

    Raises:
        OSError: the file cannot be created.
    """

    def __init__(self, path: Path, writer: Writer | None = None) -> None:
        self._path = path
        self._writer = writer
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
        """Yield the open draft, and rename it to `path` after the block. Up to `keep` previous checkpoints are kept."""
        with _explain_errors(self._path):
            yield self._file
            previous_paths: list[Path] = []
            if keep:
                is_disturbed = self._found_drafts or len(_list_drafts(self._path)) > 1
                previous_paths, note = plan_rotation(
                    self._path, keep, is_disturbed, os.fstat(self._file.fileno()).st_ino
                )
                append_note(self._file, note)
            self._file.flush()
            os.fsync(self._file.fileno())
            if self._writer is not None:
                self._writer.check(self._path)
            if not self._name.exists():
                raise OSError(f"its draft {self._name.name} was removed, perhaps by another run that saves there")
            _rotate_files(self._path, previous_paths)
            if fcntl is None:  # Windows cannot rename an open file. Elsewhere it stays open, to keep its lock.
                self._file.close()
            self._name.replace(self._path)


@contextlib.contextmanager
def replace_atomically(path: Path, keep: int = 0, writer: Writer | None = None) -> Iterator[IO[bytes]]:
    """Yield an open file that replaces `path` after the block, once it is complete and on disk."""
    with Draft(path, writer) as draft, draft.committing(keep) as file:
        yield file


def remove_abandoned_drafts(path: Path) -> bool:
    """Remove the drafts that killed saves to `path` left behind, and return whether no draft remains.

    If none remains, no save that has already begun can still commit.
    """
    removed = [_remove_unless_locked(each) for each in _list_drafts(path)]
    return all(removed)


def _list_drafts(path: Path) -> list[Path]:
    pattern = re.compile(rf"{re.escape(path.name)}(\.[0-9a-f]{{12}})?\.part")
    return [each for each in path.parent.iterdir() if pattern.fullmatch(each.name)]


def _remove_unless_locked(draft: Path) -> bool:
    """Remove a draft unless another save holds its lock, and return whether it is gone."""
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
    except OSError:  # the file is open on Windows, or belongs to another user
        return False
    return True


def _create_draft(path: Path) -> tuple[Path, IO[bytes]]:
    """Create and lock a new draft for `path`, and return its name and the open file.

    Another save may remove the draft as abandoned before it is locked. In that case, this tries again with a new name.
    """
    for _ in range(100):
        name = path.with_name(f"{path.name}.{uuid.uuid4().hex[:12]}.part")
        file = name.open("x+b")
        if _try_lock(file) and name.exists():
            return name, file
        file.close()
    raise OSError("its temporary files are removed as soon as they are created")


def _try_lock(file: IO[bytes]) -> bool:
    """Try to lock a file, and return False if it is already locked. Unlike lockf, flock also works between threads."""
    try:
        if fcntl is not None:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:  # any error but BlockingIOError means that the file system has no locks
        return not isinstance(error, BlockingIOError)
    return True


def _rotate_files(path: Path, previous_paths: list[Path]) -> None:
    """Move each previous checkpoint to the next of `previous_paths`, and link or copy `path` to the first of them.

    `path` itself stays in place, so a crash at any moment leaves the newest checkpoint under its name.
    """
    paths = [path, *previous_paths]
    for newer, older in zip(paths[-2:0:-1], paths[:1:-1]):
        with contextlib.suppress(FileNotFoundError):
            newer.replace(older)
    if not (previous_paths and path.exists()):
        return
    paths[1].unlink(missing_ok=True)  # after a crash it may be a link to the newest file
    try:
        os.link(path, paths[1])
    except FileExistsError, FileNotFoundError:  # another run has just made the link, or replaced the file
        pass
    except OSError:  # the file system has no hard links
        with path.open("rb") as newest, replace_atomically(paths[1]) as copy:
            shutil.copyfileobj(newest, copy)
            mark_as_backup(copy, path.name)


@contextlib.contextmanager
def _explain_errors(path: Path) -> Iterator[None]:
    """Turn a failure to write into an OSError that names the checkpoint."""
    try:
        yield
    except PeerError, OutOfStep:
        raise
    except (OSError, RuntimeError) as error:  # torch raises RuntimeError after a failed write
        cause = error.__context__ if isinstance(error.__context__, OSError) else error
        raise OSError(
            f"The checkpoint {path} could not be written ({cause}). The previous checkpoint is unchanged. Check that the disk "
            "has free space and that the folder is writable."
        ) from error
