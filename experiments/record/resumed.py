"""What the record of a resumed run takes over from the former one, besides its evaluations."""

import contextlib
from collections.abc import Container
from pathlib import Path
from typing import Any

from experiments._migrations import former_records
from experiments.record import records, workers


def read_kept_status(status: dict[str, Any], checkpoint_round: int) -> dict[str, Any]:
    """Return the fields of a former run.json that still hold at the checkpoint."""
    kept = {key: status[key] for key in ("gradient_path", "gradients_per_step") if key in status}
    for event in status.get("events") or former_records.read_events(status):
        # The resumed run repeats the checkpoint's round. An event without a round belongs to the one before it.
        if event["round"] is not None and event["round"] >= checkpoint_round:
            break
        kept.setdefault("events", []).append(event)
    return kept


def copy_worker_metrics(source: Path, folder: Path, rounds: Container[float], n: int) -> None:
    """Copy these rounds of workers.jsonl, unless `n` has changed: readers show only the workers of the first line."""
    with contextlib.suppress(ValueError):  # a file that is too large does not prevent resuming
        if records.read_header(source).get("config", {}).get("n") == n:
            workers.keep_rounds(folder, rounds, source=source)
