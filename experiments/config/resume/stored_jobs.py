"""Decides what a continued sweep, of the command or from Python, does with the record of one of its jobs."""

import logging
import os
from collections.abc import Iterable
from functools import partial
from typing import Any, NamedTuple

from experiments._migrations import former_defaults
from experiments.config.resume import left_out
from experiments.record import records
from experiments.record.files import printable
from experiments.record.provenance.identity import find_changes, read_origin
from experiments.record.provenance.settings import drop_output_names, find_differences
from experiments.run_config import RunConfig
from experiments.runners.loop import CHECKPOINT
from gossip.utils.once import warn_once

log = logging.getLogger(__name__)


class JobChanges(NamedTuple):
    """A job's config with the former defaults that its record used, and what still differs, as in `identity.Changes`."""

    config: RunConfig
    options: dict[str, tuple[Any, Any]]
    edited: list[str]


def is_kept(record: records.Run) -> bool:
    """Return whether a job has finished or has a checkpoint. Otherwise it starts over."""
    return bool(record.header) and (record.status["status"] in records.RESULTS or any(record.folder.glob("*.pt")))


def compare_job(config: RunConfig, record: records.Run, overrides: Iterable[str]) -> JobChanges:
    """Return the differences that forbid a job to take over this record."""
    config = former_defaults.keep_statistics(config, record, partial(warn_once, log))
    config = former_defaults.restore_defaults(config, former_defaults.find_for_job(record.header), overrides)
    stored = record.config
    if config["resume"] is not None:
        config = left_out.keep_fault_rounds(config, stored)
    config = {**config, "before_resume": stored.get("before_resume")}  # the run has filled it in
    changed, edited, _ = find_changes(stored, read_origin(record.header), config)
    binding = find_differences(drop_output_names(stored), drop_output_names(config))
    for key in sorted(changed.keys() - binding.keys()):
        former, current = changed.pop(key)
        text = f"{record.folder} holds a run with {key}={former}, which is kept for this job with {key}={current}. "
        warn_once(log, printable(f"{text}If that changes the results, use a new folder (hydra.sweep.dir).", 4000))
    if not is_kept(record):
        changed.pop("code", None)  # the job starts over, perhaps because a bug in the code was fixed
        edited = []
    return JobChanges(config, changed, edited)


def restart_job(config: RunConfig, record: records.Run) -> RunConfig:
    """Return the config that continues an unfinished job from its checkpoint. Without one, put its record aside."""
    folder = record.folder
    has_live_files = any(folder.glob("live-*.pt")) and record.status["done"] < config["rounds"]
    if record.header and ((folder / CHECKPOINT).exists() or has_live_files):
        return {**config, "resume": str(folder), "resume_average": False}  # averaging applied only at the start
    os.replace(folder / records.METRICS, folder / f"cut.{records.METRICS}")
    return config
