"""Chooses the id of a W&B run, so that a resumed training continues the run that it began."""

import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from experiments.record import lock, records
from experiments.record.provenance.roles import is_free_on_resume
from experiments.record.provenance.settings import find_differences
from experiments.record.tracking import wandb_parts
from experiments.record.tracking.wandb_attempts import is_abandoned
from experiments.record.tracking.wandb_service import (
    warn_of_tracking,
)

ONLINE_ID = "wandb-id.txt"  # in the folder of a run that was online, or whose W&B files are in WANDB_DIR


def choose_run_id(config: Mapping[str, Any], folder: Path, online: bool, swept: bool) -> tuple[str | None, bool]:
    """Return the W&B run id (None for a new one), and whether it continues a run on the server. A resumed run keeps its id."""
    requested_id = os.environ.get("WANDB_RUN_ID") or None
    previous_id = find_online_id(config, folder) if online else read_stored_id(folder)
    if previous_id and not online and not find_run_parts(previous_id, config, folder):
        previous_id = None  # nothing tells where its history ends, so a new run gets the whole record
    if previous_id and (swept or requested_id in (None, previous_id)):
        return previous_id, online
    if parts := sorted(folder.glob("wandb/offline-run-*/run-*.wandb")):  # resumed here
        return parts[-1].stem.removeprefix("run-"), online
    if swept and requested_id:
        warn_of_tracking("WANDB_RUN_ID names one run, but in a sweep every job has a run of its own. Unset it")
        return os.urandom(4).hex(), False
    return requested_id, False


def find_run_parts(run_id: str, config: Mapping[str, Any], folder: Path) -> list[Path]:
    return wandb_parts.find_parts(run_id, _list_folders(config, folder))


def _list_folders(config: Mapping[str, Any], folder: Path) -> list[Path]:
    resumed = config.get("resume")
    return [folder, Path(resumed)] if isinstance(resumed, str) else [folder]


def select_own_parts(parts: Sequence[Path], run_id: str, config: Mapping[str, Any], folder: Path) -> list[Path]:
    """Return the parts that this run continues: those of its folder, and of the run that it resumes, if that has ended.

    WANDB_RUN_ID may have given the same id to another training or to a run of the user's, which may still write its file.
    """
    folders = [each.resolve() for each in _list_folders(config, folder) if not lock.is_held_by_another(each)]
    if any(read_stored_id(each) == run_id for each in folders):
        return list(parts)
    return [part for part in parts if part.parents[2] in folders]


def store_id(run_id: str, folder: Path) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    (folder / ONLINE_ID).write_text(run_id, encoding="utf-8")


def read_stored_id(folder: Path) -> str | None:
    path = folder / ONLINE_ID
    return path.read_text(encoding="utf-8").strip() if path.exists() else None


def find_online_id(config: Mapping[str, Any], folder: Path) -> str | None:
    """Return the id of the online run that this one resumes, or None.

    Resuming elsewhere makes a new run if the settings differ, or if it repeats rounds of the resumed run.
    """
    sources = [folder]
    if config.get("resume") and not config.get("resume_average") and Path(config["resume"], records.METRICS).exists():
        resumed = records.read(config["resume"])
        repeats = bool(resumed.rows) and is_abandoned(resumed.rows[-1], folder)
        if not repeats and all(map(is_free_on_resume, find_differences(resumed.config, config))):
            sources.append(Path(config["resume"]))
    for source in sources:
        if stored := read_stored_id(source):
            return stored
        if files := sorted(source.glob("wandb/run-*/run-*.wandb")):
            return files[-1].stem.removeprefix("run-")
    return None


def offline_parts(folder: str | Path) -> list[Path]:
    """Return the W&B folders of an offline run, to pass to `wandb sync`. A resumed run has several."""
    return sorted(Path(folder).glob("wandb/offline-run-*"))
