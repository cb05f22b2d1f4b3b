"""The metrics of each worker, in `workers.jsonl` beside the record: one line per evaluation, for runs of up to 128 workers.

A line is {"round": 25, "workers": [0, 1, …], "accuracy": [0.7, 0.6, …], "distance": […]}; the distance is ‖xᵢ − x̄‖².
"""

import contextlib
import json
import math
from collections.abc import Container, Mapping, Sequence
from pathlib import Path
from typing import Any

from experiments.record.files import parse_json_object, read_regular_file, write_atomically
from experiments.record.own_mixing import UsedLinks
from experiments.record.settings import decode, encode

NAME = "workers.jsonl"
MAX_WORKERS = 128
MAX_BYTES = 2**27  # bytes


class Evaluation(dict[str, float]):
    """Metrics, with those of each worker: `each` maps a metric to a list of numbers, and "workers" to their ids.

    `steps` are the local steps of a worker so far, from which the learning rate follows. `gradient_path` has the `name` and the
    `reason` of `gossip.Oracle.gradient_path`. `used_links` tells which links a user's algorithm has used so far.
    """

    each: Mapping[str, Sequence[float]]
    steps: float = 0.0
    gradient_path: dict[str, str] | None = None
    used_links: UsedLinks = UsedLinks()


def write(folder: Path, metrics: Mapping[str, float]) -> None:
    """Append a line, if the evaluation has metrics of each worker."""
    each = getattr(metrics, "each", None)
    if each and len(each["workers"]) <= MAX_WORKERS:
        with (folder / NAME).open("a") as file:
            file.write(json.dumps(encode({"round": metrics["round"], **each})) + "\n")


def keep_rounds(folder: Path, rounds: Container[float]) -> None:
    """Keep only the lines of these rounds; an incomplete line is removed, too."""
    with contextlib.suppress(FileNotFoundError):
        kept = []
        for line in read_regular_file(folder / NAME, MAX_BYTES).splitlines(keepends=True):
            with contextlib.suppress(ValueError, TypeError, KeyError):
                kept += [line] if parse_json_object(line)["round"] in rounds else []
        write_atomically(folder / NAME, lambda file: file.write(b"".join(kept)))


def read(folder: Path) -> dict[str, Any] | None:
    """{"round": […], "workers": […], "keys": {metric: a list for each round}}, or None if there is no valid file.

    Rounds in which other workers took part than in the first are left out.
    """
    with contextlib.suppress(OSError, ValueError, TypeError, LookupError, ArithmeticError):
        lines = [decode(parse_json_object(line)) for line in read_regular_file(folder / NAME, MAX_BYTES).splitlines()]
        first = lines[0]["workers"]
        lines = [line for line in lines if line["workers"] == first]
        rounds, keys = [line.pop("round") for line in lines], [k for k in lines[0] if k != "workers"]
        values = {key: [[float(v) for v in line[key]] for line in lines] for key in keys}
        if all(len(row) == len(first) for rows in values.values() for row in rows) and all(map(math.isfinite, rounds)):
            return {"round": rounds, "workers": [int(w) for w in first], "keys": values}
    return None
