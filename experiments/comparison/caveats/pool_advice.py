"""Finds the `pool=` that joins the rows into which values on a sweep's seed axis have split its repetitions."""

import re
from collections.abc import Sequence

from experiments.comparison.custom_keys import read_graph_options
from experiments.comparison.layout import Layout
from experiments.comparison.note import Note
from experiments.comparison.pooling import pool_runs
from experiments.comparison.selection import labels
from experiments.comparison.selection.graph_names import name_families
from experiments.comparison.selection.object_settings import get_added_keys, group_runs
from experiments.comparison.selection.repeats import name_seed
from experiments.comparison.selection.sweep_axes import name_position
from experiments.comparison.selection.sweep_cells import find_varying, get_axis
from experiments.record.files import printable
from experiments.record.provenance.effective import GRAPH
from experiments.record.provenance.settings import (
    GRAPH_NAME,
    LABEL,
    TASK_DATA,
    TASK_SPLIT,
    extract_part,
    extract_setting,
)
from experiments.record.records import Run

_NAMES = ("_target_", "_file_", "kind", LABEL)  # a component is pooled as a whole if one of these differs


def advise_on_pooling(
    layout: Layout, by: Sequence[str], columns: Sequence[str], x_key: str | None, pooled: Sequence[str]
) -> list[str]:
    """Return a note if the seed's axis leaves each of its rows one run, or one point of `x_key`. `by` is the user's."""
    entries = [
        (row, column, run) for column, cell in layout.cells.items() for row, runs in cell.items() for run in runs
    ]
    places = {id(run): (row, column) for row, column, run in entries}
    on_axis = {id(run): run for _, _, run in entries if len(get_axis(run)) > 1}
    keys: list[str] = []
    for axis in group_runs(on_axis.values(), name_position):
        methods = [runs for runs in group_runs(axis, _name_method) if len(runs) > 1]
        for runs in methods or [axis]:
            rows = {places[id(run)][0] for run in runs}
            cells = [(row, column) for row, column, _ in entries if row in rows]
            has_one_point = x_key is not None and len({(row, column[-1]) for row, column in cells}) == len(rows)
            repeats_seed = len({(places[id(run)][1], name_seed(run)) for run in runs}) < len(runs)
            if len(rows) > 1 and not repeats_seed and (has_one_point or len(set(cells)) == len(cells)):
                joining = _find_joining_keys(runs, by, columns)
                is_one_column = len({places[id(run)][1] for run in runs}) == 1
                keys += _drop_draws(joining, runs) if is_one_column else joining
    if not keys:
        return []
    fact = f"values on the seed's axis leave rows with only one run{f' or one point of {x_key}' if x_key else ''}"
    advice = f"pool={','.join(map(printable, dict.fromkeys([*pooled, *keys])))} joins these rows"
    return [Note(fact, advice, kind="author")]


def _name_method(run: Run) -> tuple[str, str]:
    """Return the names of the algorithm and of the graph's generator."""
    algorithm, graph = (labels.name_of(key, run.config.get(key), {}) for key in ("algorithm", "topology"))
    return algorithm, re.split(r" \w+=", graph)[0]


def _drop_draws(keys: list[str], runs: list[Run]) -> list[str]:
    """Leave out the data and the graph if they follow the seed once the options are pooled. Naming them could join other rows."""
    draws = {key for key, path in get_added_keys(runs[0]).items() if path in (TASK_DATA, TASK_SPLIT)}
    draws |= {"task.data", "task.samples", "task.validation"}
    if GRAPH_NAME in runs[0].header and len(set(name_families(runs))) == 1:
        draws.add("topology")
    options = [key for key in keys if key not in draws]
    return options if options and all(key.startswith(("algorithm.", "optimizer.")) for key in options) else keys


def _find_joining_keys(runs: list[Run], by: Sequence[str], columns: Sequence[str]) -> list[str]:
    """Pool one key after another until the runs have one setting. Return none if `by` asks to keep the runs apart."""
    keys: list[str] = []
    while True:
        pooled = pool_runs(runs, [*columns, *keys])
        paths = list(find_varying([extract_setting(run.effective) for run in pooled]))
        if not paths:
            return [] if "seed" in by or set(keys) & set(by) else keys
        path = min(paths, key=lambda path: (len(path), path[-1] not in _NAMES))
        candidates = [".".join(path[:-1] if path[-1] in _NAMES else path)]
        topologies = [extract_part(run.config.get("topology")) for run in pooled]
        if path[0] in GRAPH and labels.is_named_graph("topology", topologies[0]) and any(find_varying(topologies)):
            options = [name for name, *_ in find_varying(list(map(read_graph_options, runs)))]
            candidates = [f"topology.{name}" for name in sorted(options, key="seed".__eq__)] + ["topology"]
        key = next((key for key in candidates if key not in keys), None)
        if key is None:
            return []
        keys.append(key)
