"""Expands the `over` of `experiments.sweep` into the arguments of its runs."""

import itertools
import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import torch

from experiments._overrides import strip_plus
from experiments._words import ALIASES
from experiments.api.late_binding import refuse_equal_values
from experiments.config.limits import MOST_RUNS
from experiments.config.validation.schema import KEYS
from experiments.record.provenance import credentials
from experiments.record.provenance.python_objects import describe_object
from experiments.record.provenance.settings import dump, hash_text
from experiments.record.provenance.stated import COMPONENTS, is_taken
from experiments.record.provenance.sweep_point import SweepPoint, list_positions

Axis = str | tuple[str, ...]
Grid = Mapping[Any, Any]  # an axis → its values


class Point(NamedTuple):
    """A run of a sweep: its arguments for `experiments.run`, a line for messages, its place on the axes, and their names.

    `name` is that of its folder, and `former` has the names of the former defaults that a continued sweep keeps.
    """

    arguments: dict[str, Any]
    title: str
    position: SweepPoint
    labels: dict[str, Any]
    name: str
    former: Sequence[str] = ()


class _Value(NamedTuple):
    """One value of an axis."""

    axis: tuple[str, ...]
    position: int
    arguments: dict[str, Any]
    labels: dict[str, Any]
    title: str
    digest: str


def list_points(over: Grid | Sequence[Grid], common: Mapping[str, Any], sweep: str) -> list[Point]:
    """Return the product of a grid's axes, of which the last varies fastest. A list of grids gives their points in turn.

    `common` has the arguments of all runs, and `sweep` identifies the sweep in their records.

    >>> [point.title for point in list_points({("n", "lr"): [(2, 0.1), (4, 0.2)], "graph": {"mine": None}}, {}, "a")]
    ['n=2 lr=0.1 graph=mine', 'n=4 lr=0.2 graph=mine']
    """
    grids = [over] if isinstance(over, Mapping) else over
    if not isinstance(grids, list | tuple) or not grids or not all(isinstance(grid, Mapping) for grid in grids):
        raise ValueError(f'over must be a dict such as {{"lr": [0.1, 0.3]}}, or a list of these, got {over!r:.80}.')
    axes_of_grids = [_read_grid(grid, common) for grid in grids]
    if sum(math.prod(map(len, axes)) for axes in axes_of_grids) > MOST_RUNS:
        raise ValueError(f"A sweep has at most {MOST_RUNS:,} runs, and over has more.")
    names = map(str, itertools.count())
    return [
        Point(
            _merge_arguments(common, values),
            " ".join(value.title for value in values),
            _locate(values, sweep, number),
            {key: name for value in values for key, name in value.labels.items()},
            next(names),
        )
        for number, axes in enumerate(axes_of_grids)
        for values in itertools.product(*axes)
    ]


def list_covering(points: Sequence[Point]) -> list[Point]:
    """Return points among which each value of each axis occurs, except plain seeds. They are far fewer than all."""
    covering = []
    covered: set[tuple[int, str, int]] = set()
    for point in points:
        positions = list_positions(point.position)
        if point.position["seed_axis"] == ["seed"] and not point.position["seed_labels"]:
            positions["seed"] = 0
        values = {(point.position["cell"]["grid"], axis, position) for axis, position in positions.items()}
        if not values <= covered:
            covered |= values
            covering.append(point)
    return covering


def is_whole_rate(key: str, value: Any) -> bool:
    """Return whether an argument is a learning rate that has two spellings, such as 1 and 1.0."""
    return ALIASES.get(key, key) in ("lr", "optimizer.lr") and isinstance(value, int | float) and value % 1 == 0


def _read_grid(grid: Grid, common: Mapping[str, Any]) -> list[list[_Value]]:
    keys = [key for axis in grid for key in _as_tuple(axis)]
    if () in grid or not all(isinstance(key, str) for key in keys):
        raise ValueError(f"Each key of over must be an argument's name or a tuple of names, got {list(grid)!r:.80}.")
    for key in keys:
        if keys.count(key) > 1:
            raise ValueError(f"{key} is in two axes. Keep one of them.")
        if key in ("folder", "n_jobs"):
            raise ValueError(f"All runs of a sweep share its {key}. Remove it from over.")
        if key in common and key != "labels":
            raise ValueError(f"{key} is both an argument and in over. Keep one of them.")
    taken = set(common["labels"]) if isinstance(common.get("labels"), Mapping) else set()
    axes = []
    for axis, values in grid.items():
        axes.append(_read_axis(axis, values, _name_label(_as_tuple(axis)[0], taken)))
        taken.update(axes[-1][0].labels)
    return axes


def _as_tuple(axis: Axis) -> tuple[str, ...]:
    return axis if isinstance(axis, tuple) else (axis,)


def _read_axis(axis: Axis, values: Any, label: str) -> list[_Value]:
    keys = _as_tuple(axis)
    is_one_value = isinstance(values, str | torch.nn.Module) or hasattr(values, "edges")
    is_one_data_set = axis in ("train", "test") and not isinstance(values, list | Mapping)
    if is_one_value or is_one_data_set or not isinstance(values, Iterable):
        raise ValueError(f"over[{axis!r}] must be a list of values, or a dict of names and values.")
    if hasattr(values, "tolist"):
        values = values.tolist()
    named = values.items() if isinstance(values, Mapping) else ((None, value) for value in values)
    pairs = list(itertools.islice(named, MOST_RUNS + 1))  # an iterator may never end
    if not pairs:
        raise ValueError(f"over[{axis!r}] has no values.")
    read = []
    for position, (name, value) in enumerate(pairs):
        if isinstance(axis, tuple) and not (isinstance(value, tuple | list) and len(value) == len(keys)):
            raise ValueError(f"Each value of over[{axis!r}] must be a tuple of {len(keys)} values.")
        arguments = dict(zip(keys, value if isinstance(axis, tuple) else [value]))
        labels = {label: name} if isinstance(values, Mapping) else {}
        shown = labels or {key: _show(each, position) for key, each in arguments.items()}
        title = " ".join(f"{key}={each}" for key, each in shown.items())
        hashed = {key: float(each) if is_whole_rate(key, each) else each for key, each in arguments.items()}
        digest = hash_text(dump(credentials.hide(describe_object(labels or hashed))))
        read.append(_Value(keys, position, arguments, labels, title, digest))
    refuse_equal_values({value.title: list(value.arguments.values()) for value in read})
    return read


def _name_label(key: str, taken: set[str]) -> str:
    """Return the key of the label that holds the names on an axis."""
    key = strip_plus(key).replace(".", "_").replace("/", "_")
    label = "dataset" if key in ("train", "test") else key
    return f"{key}_name" if label in taken or is_taken(label, KEYS) else label


def _show(value: Any, position: int) -> str:
    if isinstance(value, str | int | float | None):
        return str(value)
    name = getattr(value, "name", None) or getattr(value, "__name__", type(value).__name__)
    return f"{name} #{position + 1}"


def _merge_arguments(common: Mapping[str, Any], values: Sequence[_Value]) -> dict[str, Any]:
    arguments = dict(common)
    given = [common.get("labels")]
    for value in values:
        arguments |= value.arguments
        given.append(value.arguments.get("labels"))
    if labels := {key: name for each in given if isinstance(each, Mapping) for key, name in each.items()}:
        if not all(isinstance(each, Mapping | None) for each in given):
            raise ValueError("labels is both an argument and in over, so each value must be a dict.")
        arguments["labels"] = labels
    return arguments


def _locate(values: Sequence[_Value], sweep: str, grid: int) -> SweepPoint:
    point = SweepPoint(sweep=sweep, cell={"grid": grid}, repetition=0, seed_axis=[], seed_labels=[])
    digests = point["values"] = {}
    for value in values:
        if any(ALIASES.get(key, key) == "seed" for key in value.axis):
            given = value.arguments.get("labels")
            keys = [*value.labels, *(given if isinstance(given, Mapping) else ())]
            point["repetition"] = value.position
            digests["seed"] = value.digest
            point["seed_axis"] = list(value.axis)
            point["seed_labels"] = [COMPONENTS.get(key, key) for key in keys]
        else:
            point["cell"][value.axis[0]] = value.position
            digests[value.axis[0]] = value.digest
    return point
