"""Decides which runs of an `experiments.sweep` are repetitions.

A *cell* is a set of runs that differ only along the axis that holds the seed, and only in what may follow a seed: the data, the
initial weights, a graph's draw, variables, and options of the task, the costs, the faults and the attack.
"""

import re
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import partial
from typing import Any

from experiments._words import ALIASES
from experiments.comparison.selection.graph_names import identify_network, name_family
from experiments.comparison.selection.object_settings import group_runs
from experiments.record.provenance.effective import with_formulas
from experiments.record.provenance.settings import (
    BUILT_OPTIMIZER,
    CHANGED_VALUES,
    GRAPH_NAME,
    HIDDEN_VALUES,
    LABELS,
    dump,
    extract_setting,
    flatten_config,
)
from experiments.record.provenance.sweep_point import SWEEP_POINT
from experiments.record.records import Run

Path = tuple[str, ...]  # the keys that lead from a header to a value

# The config keys that may follow a seed
_OF_PROBLEM = re.compile(r"(task(?!\.model\b)|cost|faults|attack)\..*(?<!_target_)(?<!kind)")
_DRAWS = re.compile(r"(task\.model|partition)\.(.*\.)?(digest|random_state)|partition\.(path|.*\.shape)|.*_seed")
OF_GRAPH = re.compile(r"(topology|weights|schedule)\.(.*\.)?(digest|edges|horizon|path|_args_)")
_LENGTHS = re.compile(r"rounds|evaluate_every|local_steps|.*scheduler\.(T_max|steps)")
# The hidden values that may not: a method's options, and a model's classes and code
_CHOSEN = re.compile(r"algorithm\b(?!.*seed).*|model\b.*(\(\)|__code__)", re.IGNORECASE)
_DATA = re.compile(r"task\.(data|samples|\w*path|graph_content\..*)|model\.data")
_LEAST_OFFSET = 10  # of a seed. The depths 1, 2, 3 may well have the seeds 0, 1, 2


def find_cells(runs: list[Run]) -> list[list[Run]]:
    """Split runs that differ only along the seed's axis into cells."""
    if has_only_seeds(runs[0]) or {*get_axis(runs[0])} <= {"seed", "train", "test"}:
        return [runs]  # all else follows from these
    changed = {key for run in runs for key in run.header.get(CHANGED_VALUES, ())}
    cells = group_runs(runs, partial(_name_choices, ignored=changed | _find_drawn_arguments(runs)))
    for spell in _list_clues(runs, changed):
        cells = [part for cell in cells for part in _split_if_shared(cell, spell)]
    return [part for cell in cells for part in _split_jobs(cell, changed)]


def _flatten_options(run: Run) -> dict[str, Any]:
    """Return a run's setting, with a key for each positional argument of its model's or its partition's function."""
    options = flatten_config(extract_setting(with_formulas(run.config)))
    for key in ("task.model._args_", "partition._args_"):
        if isinstance(options.get(key), list):
            options |= flatten_config({f"{key}.{index}": value for index, value in enumerate(options.pop(key))})
    return options


def _find_drawn_arguments(runs: list[Run]) -> set[str]:
    """Return the options of the model and the partition that hold a seed, as in `partial(build, seed + 100)`, or a split."""
    keys = set()
    offsets, seeds = defaultdict(set), defaultdict(set)
    for run in runs:
        seed = run.config.get("seed")
        for key, value in _flatten_options(run).items():
            if key.startswith("partition.") and isinstance(value, list) and float not in map(type, value):
                keys.add(key)  # the workers' indices or sizes
            elif key.startswith(("task.model.", "partition.")):
                offsets[key].add(value - seed if type(value) is int and type(seed) is int else None)
                seeds[key].add(dump(seed))
    for key, (offset, *others) in offsets.items():
        is_shifted = offset is not None and offset >= _LEAST_OFFSET and len(seeds[key]) > 1
        if not others and (offset == 0 or is_shifted):
            keys.add(key)
    return keys


def _name_choices(run: Run, ignored: Collection[str]) -> str:
    """Return a text for all that must not follow the seed."""
    options = {
        key: value
        for key, value in _flatten_options(run).items()
        if not (any(keys.fullmatch(key) for keys in (_OF_PROBLEM, _DRAWS, OF_GRAPH)) or is_length(key, run))
    }
    options |= {key: value for key, value in (run.header.get(HIDDEN_VALUES) or {}).items() if _CHOSEN.fullmatch(key)}
    chosen = {key: value for key, value in options.items() if key not in ignored}
    return dump([chosen, run.header.get(BUILT_OPTIMIZER), name_family(run)])


def _list_clues(runs: list[Run], changed: Collection[str]) -> Iterator[Callable[[Run], str]]:
    """Yield what may tell apart the graphs that have no names, and the architectures that one function builds."""
    if "graph" in get_axis(runs[0]):
        yield identify_network
        yield from (partial(spell_values, [(LABELS, key)]) for key in runs[0].header[SWEEP_POINT]["seed_labels"])
    for path in list_varying(runs):
        key = get_key(path)
        if key.startswith("model.") and key not in changed and not _DATA.fullmatch(key):
            yield partial(spell_values, [path])


def _split_if_shared(runs: list[Run], spell: Callable[[Run], str]) -> list[list[Run]]:
    """Split by a value if each part has several seeds, because the value was then not drawn for each seed."""
    parts = group_runs(runs, spell)
    return parts if all(len(group_by_seed(part)) > 1 for part in parts) else [runs]


def _split_jobs(runs: list[Run], changed: Collection[str]) -> list[list[Run]]:
    """Split a list of jobs, in which several seeds recur, by the values that one seed compares. Folds may share a seed."""
    by_seed = group_by_seed(runs)
    paths = {path: get_key(path) for twins in by_seed for path in list_varying(twins) if path != (GRAPH_NAME,)}
    if len(by_seed) == 1 or any(map(_DATA.fullmatch, paths.values())):
        return [runs]
    compared = [path for path, key in paths.items() if key not in changed and not name_source(path, runs)]
    return group_runs(runs, partial(spell_values, compared))


def name_source(path: Path, runs: Sequence[Run]) -> str:
    """Return what these runs have drawn a value from, if their records say so. Further seeds may then bring further draws."""
    if get_key(path) == "task.model.digest":
        return spell_values([("config", "task", "model", "layers")], runs[0])
    if not OF_GRAPH.fullmatch(get_key(path)) or not any("seed=" in run.header.get(GRAPH_NAME, "") for run in runs):
        return ""
    networks = set(map(identify_network, runs))
    return networks.pop() if len(networks) == 1 else ""


def is_length(key: str, run: Run) -> bool:
    """Return whether a config key follows from the size of the data, as the rounds of some epochs do."""
    if not _LENGTHS.fullmatch(key) or not (run.config.get("epochs") or run.config.get("local_epochs")):
        return False
    return not any(key.endswith(ALIASES.get(word, word)) for word in [*get_axis(run), *run.header[SWEEP_POINT]["cell"]])


def list_varying(runs: Sequence[Run]) -> list[Path]:
    """Return the paths of the options and hidden values in which the runs differ."""
    fields = [{key: run.header.get(key) for key in (BUILT_OPTIMIZER, HIDDEN_VALUES, GRAPH_NAME)} for run in runs]
    configs = [extract_setting(run.header["config"]) for run in runs]
    return [*find_varying(configs, ("config",)), *find_varying(fields)]


def find_varying(nodes: Sequence[Any], path: Path = ()) -> Iterator[Path]:
    if all(node == nodes[0] for node in nodes):
        return
    if all(isinstance(node, Mapping) for node in nodes):
        for key in dict.fromkeys(key for node in nodes for key in node):
            yield from find_varying([node.get(key) for node in nodes], (*path, key))
    elif len(set(map(dump, nodes))) > 1:  # NaN differs from itself
        yield path


def spell_values(paths: Sequence[Path], run: Run) -> str:
    """Return a text that is equal for runs with the same values at these paths."""
    values = []
    for path in paths:
        node: Any = run.header
        for key in path:
            node = node.get(key) if isinstance(node, Mapping) else None
        values.append(node)
    return dump(values)


def group_by_seed(runs: Sequence[Run]) -> list[list[Run]]:
    return group_runs(runs, lambda run: dump(run.config.get("seed")))


def get_key(path: Path) -> str:
    return ".".join(path[1:])


def get_axis(run: Run) -> list[str]:
    return run.header[SWEEP_POINT]["seed_axis"] if SWEEP_POINT in run.header else []


def has_only_seeds(run: Run) -> bool:
    return len(get_axis(run)) == 1
