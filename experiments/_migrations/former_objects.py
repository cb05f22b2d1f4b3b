"""Brings the descriptions of Python objects in earlier records up to date, so that old and new seeds of a program share a row."""

import re
from dataclasses import replace
from typing import Any

from experiments._migrations.added_options import is_inherited_default
from experiments.comparison.selection import labels
from experiments.comparison.selection.versions import with_options
from experiments.record.provenance.bytecode import ADDED_MEMBERS
from experiments.record.provenance.settings import (
    CALLED,
    CHANGED_VALUES,
    FORMER_CODES,
    HIDDEN_VALUES,
    MOST_VALUES,
    OMITTED_VALUES,
    SECRET,
    flatten_config,
)
from experiments.record.records import Run

# Format 13 has these attributes of `Nodes`, which follow from what the config describes.
_OF_NODES = re.compile(r"model\.(views|whole|partition|layout|topology|between|size|batch_size|about)\b")


def upgrade_objects(runs: list[Run]) -> list[Run]:
    """Return the runs as today's release would have described their objects, as far as the newer ones among them tell."""
    runs = _upgrade_values([_skip_step_wrappers(run) for run in _add_inherited_options(_merge_codes(runs))])
    return list(map(_drop_added_members, runs))


def _drop_added_members(run: Run) -> Run:
    """Leave out the `ADDED_MEMBERS` of classes, which records before format 20 list."""
    if not (values := run.header.get(HIDDEN_VALUES)):
        return run
    kept = {
        path: value
        for path, value in values.items()
        if set(ADDED_MEMBERS).isdisjoint(path.removesuffix(CALLED).split("."))
    }
    return replace(run, header=run.header | {HIDDEN_VALUES: kept})


def _merge_codes(runs: list[Run]) -> list[Run]:
    current = {former: run.config.get("code") for run in runs for former in run.header.get(FORMER_CODES, ())}
    merged = []
    for run in runs:
        code = str(labels.get(run.header, "config.code"))
        if code in current:  # the successor may be of 0.20.0, and so be former itself
            run = with_options(run, {"code": current.get(current[code], current[code])})
        merged.append(run)
    return merged


def _is_former(run: Run) -> bool:
    return run.header.get("format", 1) < 14


def _add_inherited_options(runs: list[Run]) -> list[Run]:
    """Give the records of a user's subclass the default of each option that it has inherited since."""
    options = [flatten_config({"algorithm": labels.get(run.header, "config.algorithm")}) for run in runs]

    def get_class(flat: dict[str, Any], key: str) -> str:
        return str(flat.get(f"{key.rpartition('.')[0]}._target_"))

    defaults = {
        (key, get_class(flat, key)): value
        for flat in options
        for key, value in flat.items()
        if is_inherited_default(key, value) and get_class(flat, key) != "None"
    }
    return [
        with_options(
            run,
            {key: value for (key, cls), value in defaults.items() if key not in flat and get_class(flat, key) == cls},
        )
        for run, flat in zip(runs, options)
    ]


def _skip_step_wrappers(run: Run) -> Run:
    """Shorten the paths through the decorators of an optimizer's `step`. In format 13, a process's later runs have one more."""

    def shorten(path: str) -> str:
        return re.sub(r"\.step(\.func\b)+", ".step", path)

    if not run.header.get(HIDDEN_VALUES):
        return run
    values = {shorten(path): value for path, value in run.header[HIDDEN_VALUES].items()}
    values = {
        path: value for path, value in values.items() if not (path.endswith(f".step{CALLED}") and value == "step")
    }
    changed = list(map(shorten, run.header.get(CHANGED_VALUES, ())))
    return replace(run, header=run.header | {HIDDEN_VALUES: values, CHANGED_VALUES: changed})


def _upgrade_values(runs: list[Run]) -> list[Run]:
    """Remove the values from records of format 13 that newer ones omit."""
    newer = [run.header for run in runs if not _is_former(run)]
    kept = {path for header in newer for path in header.get(HIDDEN_VALUES) or ()}
    omitted = {path for header in newer for path, reason in header.get(OMITTED_VALUES, {}).items() if reason != SECRET}
    prefixes = tuple(f"{path}." for path in omitted)

    def is_omitted(path: str, run: Run) -> bool:
        is_nodes = labels.get(run.config, "task.kind") == "experiments.data.tasks.nodes.Nodes"
        is_internal = f"{path.removesuffix(CALLED)}.".startswith(prefixes) or (is_nodes and _OF_NODES.match(path))
        return bool(is_internal) and path not in kept

    upgraded = []
    for run in runs:
        if _is_former(run) and (values := run.header.get(HIDDEN_VALUES)):
            if len(values) >= MOST_VALUES:  # a newer record has room for further ones
                values = _find_agreed_values(run, runs) | values
            values = {path: value for path, value in values.items() if not is_omitted(path, run)}
            run = replace(run, header=run.header | {HIDDEN_VALUES: values})
        upgraded.append(run)
    return upgraded


def _find_agreed_values(run: Run, runs: list[Run]) -> dict[str, Any]:
    """Return the values that all newer runs with this run's setting have."""
    peers = [
        other.header.get(HIDDEN_VALUES) or {}
        for other in runs
        if not _is_former(other) and other.setting == run.setting
    ]
    first = peers[0] if peers else {}
    return {path: value for path, value in first.items() if all(path in each and each[path] == value for each in peers)}
