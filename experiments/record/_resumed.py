"""What the record of a resumed run takes over from the former one, besides its evaluations."""

import contextlib
import re
from collections.abc import Container
from pathlib import Path
from typing import Any

from experiments.record import records, workers


def read_kept_status(status: dict[str, Any], checkpoint_round: int) -> dict[str, Any]:
    """Return the fields of a former run.json that still hold at the checkpoint."""
    kept = {key: status[key] for key in ("gradient_path", "gradients_per_step") if key in status}
    for event in _list_events(status):
        named = re.search(r"\bround (\d+)", event)  # an event that names no round belongs to the one before it
        if named and int(named[1]) >= checkpoint_round:  # the resumed run repeats this round
            break
        kept.setdefault("events", []).append(event)
    return kept


def _list_events(status: dict[str, Any]) -> list[str]:
    if isinstance(status.get("events"), list):
        return [str(event) for event in status["events"]]
    if status["status"] != "done":
        return []
    # Before format 11, only the reason of a finished run had them.
    parts = re.split(r"; (?=workers? \d|warning: )", status.get("reason") or "")
    return [part for part in parts if part.startswith("worker")]


def copy_worker_metrics(source: Path, folder: Path, rounds: Container[float], n: int) -> None:
    """Copy these rounds of workers.jsonl, unless `n` has changed: readers show only the workers of the first line."""
    with contextlib.suppress(ValueError):  # a file that is too large does not prevent resuming
        if records.read_header(source).get("config", {}).get("n") == n:
            workers.keep_rounds(folder, rounds, source=source)
