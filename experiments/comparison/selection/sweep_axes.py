"""Lets the axes of an `experiments.sweep` decide which of its runs are repetitions, whatever their records differ in.

A *cell* is a set of runs that differ only along the axis that holds the seed. Each option that varies within a cell gets the
text "by seed". Cells whose repetitions had different values, such as the folds of two data sets, get different texts.
"""

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

from experiments._words import ALIASES
from experiments.comparison.note import Note
from experiments.comparison.selection import stated
from experiments.comparison.selection.repeats import name_seed
from experiments.comparison.selection.versions import BY_SEED, with_key
from experiments.comparison.stats.significance import join_labels
from experiments.record.files import printable
from experiments.record.provenance.settings import (
    BUILT_OPTIMIZER,
    GRAPH_NAME,
    HIDDEN_VALUES,
    LABELS,
    dump,
    extract_setting,
)
from experiments.record.provenance.stated import COMPONENTS
from experiments.record.provenance.sweep_point import SWEEP_POINT
from experiments.record.records import Run

_Path = tuple[str, ...]  # the keys that lead from a header to an option
_POOLED = "pooled_by_sweep"  # a header key added for comparisons: path → the value that the run really had
_WEIGHTS = ("config", "task", "model", "digest")
_FOLD = "repetition"  # a config key whose `seed` tells apart the repetitions that were given one seed
_VARIANT = "variant"  # a label that tells apart the cells whose records are alike


def pool_repetitions(runs: list[Run]) -> list[Run]:
    """Give the runs of each cell one setting."""
    cells: dict[str, list[Run]] = defaultdict(list)
    for run in runs:
        if SWEEP_POINT in run.header and run.header[SWEEP_POINT]["seed_axis"]:
            cells[_name_cell(run)].append(run)
    paths: dict[str, dict[_Path, None]] = defaultdict(dict)  # of each grid, as failures may leave a cell with one run
    for cell in cells.values():
        paths[_name_grid(cell[0])] |= dict.fromkeys(_find_varying([_extract_options(run) for run in cell]))
    known: dict[_Path, list[dict[str, str]]] = defaultdict(list)
    changed = {}
    folds = {}
    for cell in cells.values():
        varying = list(paths[_name_grid(cell[0])])
        if len(cell) > 1:
            varying = list(_find_varying([_extract_options(run) for run in cell]))
        numbers = _number_folds(cell)
        shared = {path: _share_value(path, cell, numbers, known[path]) for path in varying}
        for run, number in zip(cell, numbers):
            changed[id(run)] = _pool(run, shared)
            folds[id(run)] = number
    pooled = [changed.get(id(run), run) for run in runs]
    if any(folds.values()):
        return [with_key(new, _FOLD, {"seed": folds.get(id(old), 0)}) for old, new in zip(runs, pooled)]
    return pooled


def _name_cell(run: Run) -> str:
    return dump([run.header[SWEEP_POINT]["sweep"], run.header[SWEEP_POINT]["cell"]])


def _name_grid(run: Run) -> str:
    return dump([run.header[SWEEP_POINT]["sweep"], run.header[SWEEP_POINT]["cell"].get("grid")])


def _has_only_seeds(run: Run) -> bool:
    return len(run.header[SWEEP_POINT]["seed_axis"]) == 1


def _extract_options(run: Run) -> dict[str, Any]:
    fields = {key: run.header[key] for key in (BUILT_OPTIMIZER, HIDDEN_VALUES, GRAPH_NAME) if key in run.header}
    return {"config": extract_setting(run.header["config"]), **fields}


def _find_varying(nodes: Sequence[Any], path: _Path = ()) -> Iterator[_Path]:
    if all(node == nodes[0] for node in nodes):
        return
    if all(isinstance(node, Mapping) for node in nodes):
        for key in dict.fromkeys(key for node in nodes for key in node):
            yield from _find_varying([node.get(key) for node in nodes], (*path, key))
    elif len(set(map(dump, nodes))) > 1:  # NaN differs from itself
        yield path


def _number_folds(cell: Sequence[Run]) -> list[int]:
    """Return 0 for each run, or else the positions on the axis if several values of it have one seed."""
    positions = [run.header[SWEEP_POINT]["repetition"] for run in cell]
    seeds = {dump(run.header["config"].get("seed")) for run in cell}
    return [0] * len(cell) if _has_only_seeds(cell[0]) or len(seeds) == len(set(positions)) else positions


def _share_value(path: _Path, cell: Sequence[Run], folds: Sequence[int], known: list[dict[str, str]]) -> Any:
    """Return the value that a cell's runs get. `known` has, for each text so far, the value of each repetition."""
    values = [_get(run.header, path) for run in cell]
    if path == (GRAPH_NAME,):
        names = [str(value).split() for value in values]
        return " ".join(word for word in names[0] if all(word in name for name in names)) or "graph"
    if path[0] == HIDDEN_VALUES:
        return None
    if _has_only_seeds(cell[0]):  # such as the hash of a closure that counts its calls
        return BY_SEED
    own = {dump([run.config.get("seed"), fold]): dump(value) for run, fold, value in zip(cell, folds, values)}
    for number, other in enumerate([*known, own]):
        common = own.keys() & other.keys()
        # As in a plain loop, further seeds may bring further initial weights.
        if (common or path == _WEIGHTS) and all(own[key] == other[key] for key in common):
            known[number : number + 1] = [other | own]
            break
    return f"{BY_SEED} ({number + 1})" if number else BY_SEED


def _pool(run: Run, shared: Mapping[_Path, Any]) -> Run:
    labels = [key for key in run.header[SWEEP_POINT]["seed_labels"] if key in run.header.get(LABELS, ())]
    shared = {**shared, **dict.fromkeys((LABELS, key) for key in labels)}
    if not shared:
        return run
    header = run.header | {_POOLED: {path: _get(run.header, path) for path in shared}}
    for path, value in shared.items():
        header = _put(header, path, value)
        if path[0] == "config" and (key := ".".join(path[1:])) in header.get("files", ()):
            header = _put(header, ("files", key), None)
    return replace(run, header=header)


def _get(node: Any, path: _Path) -> Any:
    for key in path:
        node = node.get(key) if isinstance(node, Mapping) else None
    return node


def _put(node: Any, path: _Path, value: Any) -> Any:
    """Return a copy of nested dicts with `value` at `path`. None removes the key."""
    if not isinstance(node, dict):
        return node
    key = path[0]
    if len(path) > 1:
        return node | {key: _put(node[key], path[1:], value)} if key in node else node
    return {name: each for name, each in node.items() if name != key} if value is None else node | {key: value}


def restore_values(runs: list[Run], keys: Collection[str] | None = None) -> list[Run]:
    """Give the runs their own values of the options and labels on the seed's axis, or only of those among `keys`."""
    restored = []
    for run in runs:
        header = run.header
        for path, value in run.header.get(_POOLED, {}).items():
            if keys is not None and ".".join(path[1:]) not in keys:
                continue
            if path[0] == "config":
                header = _put(header, path, value)
            elif path[0] == LABELS and path[1] not in COMPONENTS:
                header = _put(_put(header, path, value), ("config", path[1]), value)
        restored.append(run if header is run.header else replace(run, header=header))
    return restored


def find_config_keys(runs: Sequence[Run]) -> dict[str, str]:
    """Return the config key of each axis that a sweep has spelt in another way, such as "alpha" or "batch_size"."""
    keys = defaultdict(set)
    for run in runs:
        for axis in run.header[SWEEP_POINT]["cell"] if SWEEP_POINT in run.header else ():
            word = ALIASES.get(axis, axis)
            if "." in word or word in run.config:
                keys[axis].add(word)
            else:
                parts = (key for key, part in run.config.items() if isinstance(part, Mapping) and word in part)
                keys[axis].update(f"{key}.{word}" for key in parts)
    return {axis: found.pop() for axis, found in keys.items() if len(found) == 1}


def separate_cells(runs: list[Run]) -> list[Run]:
    """Label the cells of a sweep whose runs have equal configs and seeds with their positions, such as "loss #2"."""
    alike: dict[tuple[str, str], list[Run]] = defaultdict(list)
    for run in runs:
        if SWEEP_POINT in run.header:
            alike[run.header[SWEEP_POINT]["sweep"], dump(extract_setting(run.config))].append(run)
    variants = {}
    for group in alike.values():
        if len({(name_seed(run), _name_cell(run)) for run in group}) > len(set(map(name_seed, group))):
            cells = [run.header[SWEEP_POINT]["cell"] for run in group]
            axes = [path[0] for path in _find_varying(cells)]
            for run, cell in zip(group, cells):
                variants[id(run)] = printable(" ".join(f"{axis} #{cell[axis] + 1}" for axis in axes if axis in cell))
    if not variants:
        return runs
    key = f"_{_VARIANT}" if any(_VARIANT in run.config for run in runs) else _VARIANT  # a user's key keeps its name
    separated = []
    for run in runs:
        if id(run) in variants:
            labels = run.header.get(LABELS, {}) | {key: variants[id(run)]}
            run = stated.add_keys(replace(run, header=run.header | {LABELS: labels}))
        separated.append(run)
    return separated


def describe_repetitions(runs: Sequence[Run]) -> list[str]:
    """Return a note on the arguments that a sweep has varied together with the seed."""
    axes = [run.header[SWEEP_POINT]["seed_axis"] for run in runs if _POOLED in run.header and not _has_only_seeds(run)]
    keys = list(dict.fromkeys(printable(key, 80) for axis in axes for key in axis if key != "seed"))
    if not keys:
        return []
    return [Note(f"the sweep varied {join_labels(keys)} with the seed, so these runs count as repetitions")]
