"""Keeps the values of an abandoned attempt out of a training's W&B run.

W&B's history only grows, but a record goes back: to a checkpoint, or to its start if a job has none. The record then gets a new
W&B run with all its rows. The former run is marked as failed, and `compare` skips it, because the new run's summary names it. Its
offline parts move to `wandb/abandoned`, so that they are not uploaded.

If the id is prescribed, by a sweep agent or by WANDB_RUN_ID, the run stays. It gets the whole record again, and `compare` reads
its history from the row with the key `wandb_summary.RESTART`.
"""

import contextlib
import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from experiments.record import records, wandb_summary

Row = Mapping[str, Any]


def is_abandoned(last: Row, folder: Path) -> bool:
    """Return whether the record in `folder` lacks the row with which a history ends. The seconds tell two attempts apart."""
    if "round" not in last or not (folder / records.METRICS).exists():
        return False
    seconds = [row.get("seconds", 0) for row in records.read(folder).rows if row["round"] == last["round"]]
    return not any(math.isclose(each, last.get("seconds", each)) for each in seconds)


def abandon(run: Any, folder: Path) -> None:
    """End an open run as failed, and note in `folder` that the record's next run replaces it."""
    run.summary.update({"record/status": "abandoned", "record/reason": "another run holds the repeated rounds"})
    with (folder / wandb_summary.ABANDONED_IDS).open("a", encoding="utf-8") as file:
        file.write(f"{run.id}\n")
    with contextlib.suppress(TimeoutError):  # `compare` does not need this upload
        run.finish(exit_code=1)


def set_aside(parts: Sequence[Path]) -> None:
    """Move the folders of these parts to where neither `wandb sync` nor a resume looks."""
    for part in parts:
        target = part.parents[1] / "abandoned" / part.parent.name
        target.parent.mkdir(exist_ok=True)
        part.parent.rename(target)
