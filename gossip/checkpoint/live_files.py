"""Checkpoints of `gossip-sgd train` under the live clock, where each worker writes its own file without waiting for others."""

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from gossip.checkpoint.lazy import LazyTensor
from gossip.state.contributors import Contributors

Table = dict[str, Any]


def name_live_file(folder: str | Path, worker: int) -> Path:
    """Return the path of one worker's checkpoint in the folder of a live run."""
    return Path(folder, f"live-{worker}.pt")


def find_worker(file: Path) -> int | None:
    """Return the worker id in the file name of a worker's latest checkpoint, or None for any other file.

    >>> find_worker(Path("run/live-12.pt")), find_worker(Path("run/live-12.1.pt"))
    (12, None)
    """
    match = re.fullmatch(r"live-(0|[1-9][0-9]*)\.pt", file.name)
    return None if match is None else int(match[1])


def list_live_files(folder: Path) -> dict[int, Path]:
    """Map each worker id to its latest checkpoint file in `folder`, sorted by id."""
    files = {worker: file for file in folder.glob("live-*.pt") if (worker := find_worker(file)) is not None}
    return dict(sorted(files.items()))


def count_saved_steps(tables: Mapping[int, Table], n: int) -> list[int]:
    """Return the number of local steps of each of n workers.

    A worker without a checkpoint gets the highest count that any other worker has recorded for it.
    """
    recorded = [table["step_counts"] for table in tables.values() if len(table.get("step_counts", ())) == n]
    return [
        tables[worker]["steps"] if worker in tables else max((counts[worker] for counts in recorded), default=0)
        for worker in range(n)
    ]


def merge_live_tables(tables: Mapping[int, Table]) -> Table:
    """Merge per-worker checkpoints into one with a row for each worker. Lost workers get weight 0 in the averaged model."""
    newest = max(tables.values(), key=lambda table: (table.get("progress", 0), table.get("final", False)))
    if newest.get("final"):
        lost = [w for w, table in tables.items() if not table.get("final") or table["progress"] != newest["progress"]]
    else:
        lost = newest.get("lost", ())
    counted = Contributors(list(tables), absent=lost).averaged
    leaves = {
        name: LazyTensor.cat([LazyTensor.of(table["leaves"][name]) for table in tables.values()])
        for name, leaf in newest["leaves"].items()
        if leaf.ndim
    }
    evaluated = [
        tables[w]["average_buffers"] for w in counted if newest.get("final") and "average_buffers" in tables[w]
    ]
    return newest | {
        "average_buffers": evaluated[0] if evaluated else {},
        "leaves": leaves,
        "buffers": [table.get("buffers", [{}])[0] for table in tables.values()],
        "alive": list(tables),
        "model_weights": [float(worker in counted) for worker in tables],
        "stale": [worker for worker in tables if worker not in counted],
    }
