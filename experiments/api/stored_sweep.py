"""Matches the points of `experiments.sweep` with the runs in the folder that it continues, and refuses those that differ."""

import itertools
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

from experiments._migrations.corrections import REVISION
from experiments._migrations.former_defaults import list_for_sweep
from experiments.api.python_grid import Point, is_whole_rate, list_covering
from experiments.api.run import Described
from experiments.api.sweep_jobs import describe_point
from experiments.config.resume import stored_jobs
from experiments.config.sweeps.sweep import warn_of_corrections
from experiments.record import cache, records
from experiments.record.files import printable
from experiments.record.provenance import bytecode, credentials
from experiments.record.provenance.data_digests import VALIDATION_DIGEST, describe_validation, digest_data
from experiments.record.provenance.identity import read_origin
from experiments.record.provenance.settings import (
    BUILT_OPTIMIZER,
    CHANGED_VALUES,
    FORMER_CODES,
    HIDDEN_VALUES,
    LABELS,
    dump,
    flatten_config,
)
from experiments.record.provenance.sweep_point import SWEEP_POINT, SweepPoint, list_positions, with_positions
from experiments.runners.building import task_of

_REMEDY = "Repeat the sweep's call, at most with more values in over, or leave out resume to start a new sweep."
_Keys = dict[int, str | None]  # a position on an axis → the hash of its value, if the record has one


def continue_points(points: Sequence[Point], root: Path) -> tuple[list[Point], dict[int, records.Run]]:
    """Return the points with their places in the stored sweep, and the records of those that have finished, by their index.

    Raises ValueError if a run that has finished, or has a checkpoint, is not among the points or differs from its point.
    """
    runs = [cache.read(file.parent) for file in sorted(root.glob(f"*/{records.METRICS}"))]
    headers = [run.header for run in runs if SWEEP_POINT in run.header]
    stored = {_name_place(run.header[SWEEP_POINT]): run for run in runs if SWEEP_POINT in run.header}
    points = _keep_spelling_of_rates(points, runs)
    former = list_for_sweep(headers, records.read_sweep_definition(root))
    points = _keep_positions(points, [header[SWEEP_POINT] for header in headers])
    found = [stored.pop(_name_place(point.position), None) for point in points]
    if lacking := next(filter(stored_jobs.is_kept, stored.values()), None):
        raise ValueError(f"over lacks the values of the run in {lacking.folder}. {_REMEDY}")

    taken = {run.folder.name for run in runs if run.header}
    names = (str(number) for number in itertools.count() if str(number) not in taken)
    points = [
        point._replace(name=run.folder.name if run else next(names), former=former) for point, run in zip(points, found)
    ]
    kept = {index: run for index, run in enumerate(found) if run and stored_jobs.is_kept(run)}
    covering = {point.name for point in list_covering([points[index] for index in kept])}
    changing = {path for header in headers for path in header.get(CHANGED_VALUES, ())}
    for index, run in kept.items():
        point = points[index]
        if point.name in covering or point.position.get("values") != run.header[SWEEP_POINT].get("values"):
            _refuse_changes(point, run, changing)
    if any(min(read_origin(header).revisions) < REVISION for header in headers):
        warn_of_corrections(root)
    return points, {index: run for index, run in kept.items() if run.complete or run.diverged}


def _keep_spelling_of_rates(points: Sequence[Point], runs: Sequence[records.Run]) -> list[Point]:
    """Write each learning rate as the stored runs have it. Records tell 1 from 1.0, which would split a row."""
    stored = [(run.config.get("optimizer") or {}).get("lr") for run in runs if run.header]
    rates = {rate: rate for rate in stored if isinstance(rate, int | float)}

    def respell(key: str, value: Any) -> Any:
        return rates.get(value, value) if is_whole_rate(key, value) else value

    return [
        point._replace(arguments={key: respell(key, value) for key, value in point.arguments.items()})
        for point in points
    ]


def _name_place(point: SweepPoint) -> frozenset[tuple[str, int]]:
    """Leave out the first positions, so that an argument may become an axis that begins with its value."""
    positions = {"grid": point["cell"].get("grid", 0), **list_positions(point)}
    return frozenset(item for item in positions.items() if item[1])


def _keep_positions(points: Sequence[Point], stored: Sequence[SweepPoint]) -> list[Point]:
    """Give the points the stored sweep's id, and their values its positions. New values come after these."""
    known, wanted = _gather_keys(stored), _gather_keys([point.position for point in points])
    moves = {axis: _match_values(known[axis], keys) for axis, keys in wanted.items()}
    moved = []
    for point in points:
        grid = point.position["cell"]["grid"]
        positions = {axis: moves[grid, axis][position] for axis, position in list_positions(point.position).items()}
        position = with_positions(point.position, positions)
        position["sweep"] = (stored[0] if stored else position)["sweep"]
        moved.append(point._replace(position=position))
    return moved


def _gather_keys(points: Sequence[SweepPoint]) -> dict[tuple[int, str], _Keys]:
    keys: dict[tuple[int, str], _Keys] = defaultdict(dict)
    for point in points:
        for axis, position in list_positions(point).items():
            of_axis = keys[point["cell"].get("grid", 0), axis]
            of_axis[position] = of_axis.get(position) or point.get("values", {}).get(axis)
    return keys


def _match_values(known: _Keys, wanted: _Keys) -> dict[int, int]:
    """Map the wanted positions to stored ones. A value that has replaced another takes its place, and is compared with it."""
    moves = {position: position for position, key in wanted.items() if known.get(position, "") in (key, None)}
    free = {position: known[position] for position in sorted(known.keys() - moves.keys())}
    for position, key in wanted.items():
        if position not in moves and (same := next((each for each in free if free[each] == key), None)) is not None:
            moves[position] = same
            del free[same]
    spare = itertools.chain(free, (position for position in itertools.count() if position not in known))
    return {position: moves[position] if position in moves else next(spare) for position in wanted}


def _refuse_changes(point: Point, run: records.Run, changing: Collection[str]) -> None:
    """Raise ValueError if the point's run would differ from this one. Values that runs are `changing` do not count."""
    described = describe_point(point)
    config = described.config
    config = bytecode.replace_hashes(config, bytecode.list_former_hashes(config, run.config, run.header.get("python")))
    if run.config.get("code") in described.header.get(FORMER_CODES, ()):
        config = {**config, "code": run.config["code"]}
    _, options, edited = stored_jobs.compare_job(config, run, described.composed.given)
    changes = options | _find_hidden_changes(described, run.header)
    texts = [
        printable(f"{key}={before} before and {now} now", 200)
        for key, (before, now) in sorted(changes.items(), key=lambda item: item[0] == "code" or ".digest" in item[0])
        if key.removeprefix("task.") not in changing
    ]
    if texts := [*(f"the content of {path}" for path in edited), *texts]:
        raise ValueError(
            f"The run with {point.title} would differ from the one in {run.folder}: {'; '.join(texts[:5])}. {_REMEDY}"
        )


def _find_hidden_changes(described: Described, stored: Mapping[str, Any]) -> dict[str, tuple[Any, Any]]:
    """Return the differences in what a config lacks: the values that objects hold and read, their samples, and the labels."""
    header = dict(described.header)
    if stored.get("data_digest") or stored.get(VALIDATION_DIGEST):
        task = task_of(described.config, described.objects.get("task"))
        header |= {"data_digest": digest_data(described.config, task), **describe_validation(task)}
    before, now = (_list_values(each) for each in (stored, credentials.hide_in_header(header)))
    if stored.get("python") != bytecode.PYTHON:
        now = {path: value for path, value in now.items() if not bytecode.depends_on_python(path)}
    return {path: (before[path], value) for path, value in now.items() if dump(before.get(path, value)) != dump(value)}


def _list_values(header: Mapping[str, Any]) -> dict[str, Any]:
    fields = {key: header.get(key) or {} for key in (BUILT_OPTIMIZER, "data_digest")}
    values = {LABELS: header.get(LABELS, {}), VALIDATION_DIGEST: header.get(VALIDATION_DIGEST)}
    return flatten_config(fields) | (header.get(HIDDEN_VALUES) or {}) | values
