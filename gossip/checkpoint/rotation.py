"""Decides which numbered files (`run.1.pt`, `run.2.pt`, …) a save to `run.pt` may replace: only its own previous checkpoints.

A checkpoint that is saved with `keep` has a note in the comment of its zip archive, which is read without loading the file.
The note holds the name under which the file was saved, and two facts about the numbered files that their own notes cannot hold.
It has its own `version`.
"""

import hashlib
import json
import logging
import os
import struct
import zipfile
from pathlib import Path
from typing import IO, NamedTuple

import torch

from gossip.checkpoint.migrations import predates_notes
from gossip.utils.once import warn_once

log = logging.getLogger("gossip")
_END_RECORD = 22  # bytes at the end of a zip archive without a comment; the last two are the comment's length
_TAIL = 1 << 16  # bytes at the end of an archive that identify it, as they hold the checksums of its entries
_NOTE_VERSION = 2


class Note(NamedTuple):
    """Metadata in a checkpoint file that tells previous checkpoints of its path from the user's own files.

    Attributes:
        name: the file name under which it was saved.
        saves: the number of earlier saves under this name, so that two saves of one state differ.
        copies: the numbers of files that the user has made by copying a checkpoint of this name.
        adopted: the digests of previous checkpoints that have no note with this name.
        inode: that of the file as it was written, which tells it from its copies. 0 if it is unknown.
    """

    name: str
    saves: int
    copies: list[int]
    adopted: list[str]
    inode: int = 0


class _File(NamedTuple):
    status: os.stat_result
    digest: str
    note: Note | None


def plan_rotation(path: Path, keep: int, is_disturbed: bool, inode: int = 0) -> tuple[list[Path], Note]:
    """Return the numbered paths that previous checkpoints may use, newest first, and the note for the new checkpoint.

    Args:
        keep: the number of previous checkpoints to keep, which is also the highest number in a file name.
        is_disturbed: whether another save was killed or is running. It may have left a copy of `path` under a numbered name.
        inode: that of the new checkpoint's file.
    """
    newest = _inspect(path)
    previous = Note(path.name, -1, [], [])
    adopted = []
    if newest is not None and newest.note is not None and newest.note.name == path.name:
        previous = newest.note
    elif newest is not None:
        adopted.append(newest.digest)

    numbered = [path.with_stem(f"{path.stem}.{number}") for number in range(1, keep + 1)]
    files = [_inspect(name) for name in numbered]
    restored = _find_restored(newest, [file for file in files if file is not None])
    for file in files:  # after a rollback, the notes of the abandoned saves know of further files
        if file and file.note and file.note.name == path.name and file.note.saves > previous.saves:
            previous = Note(
                path.name, file.note.saves, previous.copies + file.note.copies, previous.adopted + file.note.adopted
            )

    names = []
    copies = []
    for number, (name, file) in enumerate(zip(numbered, files), 1):
        if file is None and not name.exists():
            names.append(name)
        elif file is None:
            _warn_of_users_file(name, path)
        elif number in previous.copies or (not is_disturbed and file is not restored and _is_copy(file, newest)):
            copies.append(number)
            _warn_of_copy(name, path)
        elif file.note is not None and file.note.name == path.name:
            names.append(name)
        elif file.digest in (*previous.adopted, *adopted) or _was_rotated_without_notes(name, file, newest):
            names.append(name)
            adopted.append(file.digest)
        else:
            _warn_of_users_file(name, path)
    if restored is not None and names and files[numbered.index(names[0])] is restored:
        names = []  # the checkpoint at `path` is the first backup already
    return names, Note(path.name, previous.saves + 1, copies, adopted, inode)


def _find_restored(newest: _File | None, files: list[_File]) -> _File | None:
    """Return the numbered file that the user has copied over the newest one, to go back to it.

    Of several equal files, the original has the inode in its note. If none has, as in a copied folder, it is the oldest.
    """
    equal = [file for file in files if _is_copy(file, newest)]
    if newest is None or not equal:
        return None
    inode = newest.note.inode if newest.note else 0
    candidates = [newest, *equal]
    if inode and (written := [file for file in candidates if file.status.st_ino == inode]):
        original = written[0]
    elif inode and len(files) == 1:  # it may be the user's own copy, and no other note could tell
        return None
    else:
        original = min(candidates, key=lambda file: (file.status.st_mtime_ns, file.status.st_ctime_ns))
    return None if original is newest else original


def append_note(file: IO[bytes], note: Note) -> None:
    """Write the note as the comment of a finished zip archive. A file that is not a zip archive is left unchanged."""
    size = file.seek(0, os.SEEK_END)
    file.seek(max(0, size - _END_RECORD))
    end = file.read()
    if len(end) == _END_RECORD and end.startswith(b"PK\x05\x06"):
        comment = json.dumps({"version": _NOTE_VERSION} | note._asdict()).encode()
        file.seek(size - 2)
        file.write(struct.pack("<H", len(comment)) + comment)


def mark_as_backup(copy: IO[bytes], name: str) -> None:
    """Put its own inode into the note of a copy of the checkpoint `name`, so that it does not count as the user's copy."""
    note = _read_note(copy)
    if note is None or note.name != name:  # such a file is known by its digest, which must not change
        return
    with zipfile.ZipFile(copy) as archive:
        length = len(archive.comment)
    copy.truncate(copy.seek(-length, os.SEEK_END))
    append_note(copy, note._replace(inode=os.fstat(copy.fileno()).st_ino))


def _inspect(path: Path) -> _File | None:
    """Return a file's status, digest and note, or None if it is missing or cannot be read."""
    try:
        with path.open("rb") as file:
            status = os.fstat(file.fileno())
            file.seek(max(0, status.st_size - _TAIL))
            digest = hashlib.sha256(file.read()).hexdigest()[:16]
            return _File(status, digest, _read_note(file))
    except OSError:
        return None


def _read_note(file: IO[bytes]) -> Note | None:
    try:
        with zipfile.ZipFile(file) as archive:
            fields = json.loads(archive.comment)
        return Note(
            fields["name"],
            int(fields["saves"]),
            list(fields["copies"]),
            list(fields["adopted"]),
            fields.get("inode", 0),
        )
    except zipfile.BadZipFile, NotImplementedError, ValueError, LookupError, TypeError:
        return None


def _is_copy(file: _File, newest: _File | None) -> bool:
    return newest is not None and file.digest == newest.digest and not os.path.samestat(file.status, newest.status)


def _was_rotated_without_notes(name: Path, file: _File, newest: _File | None) -> bool:
    """Return whether a numbered file is a previous checkpoint whose format has no notes."""
    if newest is None or newest.note is not None or file.status.st_mtime_ns > newest.status.st_mtime_ns:
        return False
    try:
        return predates_notes(torch.load(name, map_location="meta", weights_only=True))
    except Exception:  # the user's file may hold anything
        return False


def _warn_of_copy(name: Path, path: Path) -> None:
    warn_once(
        log,
        f"{name} may be your own copy of {path.name}, so it is not replaced, and one checkpoint fewer is kept. Rename it to "
        "keep it. If it is a backup that you have gone back to, delete it.",
    )


def _warn_of_users_file(name: Path, path: Path) -> None:
    warn_once(
        log,
        f"{name} is not a previous checkpoint of {path.name}, so it is not replaced, and one checkpoint fewer is kept. "
        "Rename it, or save with keep=0.",
    )
