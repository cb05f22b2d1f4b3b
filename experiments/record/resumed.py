"""What the record of a resumed run takes over from the former one, besides its evaluations."""

import contextlib
import re
from collections.abc import Container, Iterator
from pathlib import Path
from typing import Any

from experiments.record import records, workers


def read_kept_status(status: dict[str, Any], checkpoint_round: int) -> dict[str, Any]:
    """Return the fields of a former run.json that still hold at the checkpoint."""
    kept = {key: status[key] for key in ("gradient_path", "gradients_per_step") if key in status}
    for event in status.get("events") or _read_former_events(status):
        # The resumed run repeats the checkpoint's round. An event without a round belongs to the one before it.
        if event["round"] is not None and event["round"] >= checkpoint_round:
            break
        kept.setdefault("events", []).append(event)
    return kept


def _read_former_events(status: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield the events of a record before format 11, where only the reason of a finished run had them."""
    for text in re.split(r"; (?=workers? \d|warning: )", status.get("reason") or ""):
        if status["status"] == "done" and text.startswith("worker"):
            round = re.search(r"\bround (\d+)", text)
            lost = re.findall(r"\d+(?=[\d, ]* lost)", text)
            yield {"text": text, "round": int(round[1]) if round else None, "lost": list(map(int, lost))}


def copy_worker_metrics(source: Path, folder: Path, rounds: Container[float], n: int) -> None:
    """Copy these rounds of workers.jsonl, unless `n` has changed: readers show only the workers of the first line."""
    with contextlib.suppress(ValueError):  # a file that is too large does not prevent resuming
        if records.read_header(source).get("config", {}).get("n") == n:
            workers.keep_rounds(folder, rounds, source=source)
