"""Checkpoint files. They are written completely or not at all, hold checksums, and run no code when they are read."""

import contextlib
import os
import shutil
import zipfile
from pathlib import Path
from typing import Any

import torch

from gossip.checkpoint.schema import CheckpointError, refuse_unless_sealed, seal

VERSION = 2


def write(path: str | Path, table: dict[str, Any], keep: int = 0) -> None:
    """Write a table. If the process crashes meanwhile, the former file stays.

    Args:
        path: the file, for example `run.pt`. Former files are `run.1.pt` (the last one before it), `run.2.pt`, ….
        keep: number of former files to keep.

    Raises:
        OSError: the file could not be written, for example because the disk is full.
    """
    path = Path(path)
    unfinished = path.with_name(f"{path.name}.part")
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        with unfinished.open("wb") as file:
            torch.save(table | {"seal": seal(table)}, file)
            file.flush()
            os.fsync(file.fileno())
        _keep_former(path, keep)
        unfinished.replace(path)
    except (OSError, RuntimeError) as error:  # torch raises RuntimeError after a failed write
        cause = error.__context__ if isinstance(error.__context__, OSError) else error
        raise OSError(
            f"The checkpoint {path} could not be written ({cause}). The former one is as it was. Give a file on a disk "
            "with room, in a folder that may be written to."
        ) from error
    finally:
        with contextlib.suppress(OSError):
            unfinished.unlink(missing_ok=True)


def _keep_former(path: Path, keep: int) -> None:
    """Give each former file the next number. The newest file always has a name: for a moment it has both."""
    former = [path, *(path.with_stem(f"{path.stem}.{k}") for k in range(1, keep + 1))]
    for newer, older in zip(former[-2:0:-1], former[:1:-1]):
        if newer.exists():
            newer.replace(older)
    if keep and path.exists():
        try:
            os.link(path, former[1])
        except OSError:  # the file system has no hard links
            shutil.copyfile(path, former[1])


def read(path: str | Path) -> dict[str, Any]:
    """Read a table, in torch's safe mode.

    Raises:
        FileNotFoundError: there is no file.
        CheckpointError: the file has another version, or was changed or damaged.
    """
    path = Path(path)
    if not path.is_file():
        raise FileNotFoundError(
            f"There is no checkpoint at {path}. gossip.save writes one, and so does a run with checkpoint_every. Give another "
            "path."
        )
    try:
        with zipfile.ZipFile(path) as file:
            damaged = file.testzip()  # torch does not check the checksums
        if damaged:
            raise CheckpointError(f"the checksum of its part {damaged} is wrong")
        table = torch.load(path, map_location="cpu", weights_only=True)
    except Exception as error:
        raise CheckpointError(f"{path} cannot be read as a checkpoint ({error}). Resume from another one.") from error
    if not isinstance(table, dict) or "version" not in table:
        raise CheckpointError(
            f"{path} is a file of torch.save, but no checkpoint. gossip.save and runs with checkpoint_every write checkpoints. "
            "Give one of these, or load this file by torch.load."
        )
    version = table["version"]
    if type(version) is not int or version != VERSION:
        raise CheckpointError(
            f"{path} is a checkpoint of version {version}. This library reads version {VERSION}. Resume with the version "
            "that wrote it."
        )
    refuse_unless_sealed(table, path)
    return table
