"""Lets the command's checkpoints continue and export with the data and the graph that an earlier release gave their runs."""

import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

from experiments._migrations.former_tasks import with_former_split
from experiments.data.protocols import Task
from experiments.data.supervised.task import Supervised
from experiments.data.traits import _ENCODED_CLASSES
from experiments.record.files import resolve_latest
from experiments.record.provenance.identity import read_origin
from experiments.record.records import Run, read_header
from experiments.runners.best_model import find_run_folder
from gossip.checkpoint.migrations import get_saved_version
from gossip.faults import Subgraph, remaining_subgraph
from gossip.membership.schedules import restrict
from gossip.run.lockstep import LockstepRun
from graphs import Topology


def keep_former_split(task: Task, resume: str | None, read_checkpoint: Callable[[], Mapping[str, Any]]) -> Task:
    """Return the task with the partition of a saved or resumed run that began before 0.16.0, if that was another one."""
    if not isinstance(task, Supervised) or _ENCODED_CLASSES not in (task.data_traits or ()):
        return task
    return with_former_split(task) if _predates_0_16(resume, read_checkpoint) else task


def _predates_0_16(resume: str | None, read_checkpoint: Callable[[], Mapping[str, Any]]) -> bool:
    if resume:
        with suppress(OSError, ValueError):  # a checkpoint may be there without its record
            path = resolve_latest(resume)
            header = read_header(find_run_folder(path.parent if path.suffix == ".pt" else path))
            return min(read_origin(header).revisions) < 11
    return get_saved_version(read_checkpoint()) < 15


def find_former_subgraph(
    run: LockstepRun, topology: object, state_dict: Mapping[str, Any], alive: tuple[int, ...], remaining: Subgraph
) -> Subgraph | None:
    """Return the subgraph that an earlier release built after a fault, if the checkpoint was saved on it, or else None.

    Before 0.6.0, a schedule lost all cut links or none. Before 0.3.0, a static graph replaced any schedule.
    """
    saved_digest = state_dict.get("schedule", remaining.schedule.digest)
    if saved_digest == remaining.schedule.digest:
        return None
    cuts = (run.cut, frozenset()) if run.cut else ()
    for cut in cuts:
        legacy = restrict(run.schedule, alive, run.algorithm, cut=cut, loss=run.faults.loss, seed=run.options.seed)
        if legacy.schedule.digest == saved_digest:
            return legacy
    if not isinstance(topology, Topology):
        return None
    if topology.n != run.schedule.n or (len(alive) == topology.n and not run.cut):
        return None
    legacy = remaining_subgraph(topology, alive, run.cut, run.faults.loss, run.options.seed)
    return legacy if legacy.schedule.digest == saved_digest else None


def exclude_failed_workers(table: dict[str, Any], read_record: Callable[[], Run | None]) -> None:
    """Exclude failed workers from the average of a live run of 0.4.0. Only its record names them, not its checkpoint."""
    if "round" in table or "progress" in table or (record := read_record()) is None:
        return
    events = re.findall(r"worker (\d+) (lost after|is back)", record.status.get("reason") or "")
    lost = {int(worker) for worker, event in dict(events).items() if event == "lost after"}
    table["stale"] = [worker for worker in table["alive"] if worker in lost]
    table["model_weights"] = [float(worker not in lost) for worker in table["alive"]]
