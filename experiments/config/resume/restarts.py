"""`torchrun --max-restarts`: a restarted command continues in the folder of its first attempt, from the last checkpoint."""

import hashlib
import os
from collections.abc import Sequence
from pathlib import Path

from experiments._overrides import read_key, read_spelling
from experiments.record import records
from experiments.record.files import write_atomically
from experiments.record.provenance.settings import format_override

NOTE = "GOSSIP_RESTART_NOTE"  # environment variable: the path of the file that stores the run's folder


def add_restart_options(words: Sequence[str]) -> list[str]:
    """Add the overrides that make a command continue its run after torchrun has restarted it.

    Without a checkpoint, the run starts over, and its incomplete metrics file is renamed.
    """
    if {"-m", "--multirun"} & set(words) or (note := _find_note_file(words)) is None:
        return list(words)
    os.environ[NOTE] = str(note)
    if not note.exists():
        return list(words)
    folder = Path(note.read_text(encoding="utf-8"))
    options = []
    is_rank_zero = os.environ["RANK"] == "0"
    if is_rank_zero:
        options.append(format_override("hydra.run.dir", str(folder)))
    if _has_checkpoint(folder):
        options += [format_override("resume", str(folder)), "resume_average=false"]
    elif is_rank_zero and (folder / records.METRICS).exists():
        os.replace(folder / records.METRICS, folder / f"cut.{records.METRICS}")
    replaced = {read_spelling(option) for option in options}
    return [*options, *(argument for argument in words if read_key(argument) not in replaced)]


def _has_checkpoint(folder: Path) -> bool:
    """Return whether a folder holds a checkpoint of all workers or, under the live clock, of any single worker."""
    return (folder / "checkpoint.pt").exists() or any("." not in file.stem for file in folder.glob("live-*.pt"))


def is_restart() -> bool:
    """Return whether an earlier attempt started this run. Call it before `remember_folder`."""
    return Path(os.environ.get(NOTE, "")).is_file()


def remember_folder(folder: str | Path) -> None:
    """Store the run's folder for the next attempt, if torchrun may restart the command."""
    if note := os.environ.get(NOTE):
        write_atomically(Path(note), lambda file: file.write(str(folder).encode()))


def _find_note_file(arguments: Sequence[str]) -> Path | None:
    """Return the file that stores the run's folder across restarts, or None if torchrun cannot restart the command.

    Each command and process has one in torchrun's log folder, found from LOGS/attempt_N/LOCAL_RANK/error.json.
    """
    error_file = Path(os.environ.get("TORCHELASTIC_ERROR_FILE", ""))
    if os.environ.get("TORCHELASTIC_MAX_RESTARTS", "0") == "0" or len(error_file.parents) < 4:
        return None
    command = [argument for argument in arguments if not argument.startswith("hydra")]
    digest = hashlib.blake2b(repr(command).encode(), digest_size=8).hexdigest()
    return error_file.parents[2] / f"gossip-{digest}-{error_file.parent.name}"
