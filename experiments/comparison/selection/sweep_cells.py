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
from experiments.comparison.selection import labels
from experiments.comparison.selection.graph_names import has_own_graph, identify_network, name_families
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
from experiments.record.provenance.sweep_point import ARCHITECTURE, SWEEP_POINT
from experiments.record.records import Run

Path = tuple[str, ...]  # the keys that lead from a header to a value
_Choices = dict[str, list[tuple[Run, Any]]]  # key → the runs that have it, with their values

# The config keys that may follow a seed
_OF_PROBLEM = re.compile(r"(task(?!\.model\b)|cost|faults|attack)\..*(?<!_target_)(?<!kind)|evaluate_with\..*")
_DRAWS = re.compile(r"(task\.model|partition)\.(.*\.)?digest|partition\.(path|.*\.shape)|.*(_seed|\.random_state)")
OF_GRAPH = re.compile(r"(topology|weights|schedule)\.(.*\.)?(digest|edges|horizon|path|_args_)")
_SIZE = re.compile(r"n|(topology|weights|schedule)\.(.*\.)?(n|shape)")
_LENGTHS = re.compile(r"rounds|evaluate_every|local_steps|.*scheduler\.(T_max|steps)")
# The hidden values that may not: a method's options, and a model's classes and code
_CHOSEN = re.compile(r"algorithm\b(?!.*(seed|random_state)).*|model\b.*(\(\)|__code__)", re.IGNORECASE)
_DATA = re.compile(r"task\.(data|samples|validation|\w*path|graph_content\..*)|model\.data")
_FOLD = [("config", "task", "data"), ("config", "task", "samples")]
_PATH = re.compile(r".*([/\\].*|\.[A-Za-z]\w*)")
# What a user may compute from the size of each fold
_STEPS = re.compile(
    r"rounds|batch|evaluate_every|warmup_steps|.*scheduler\..*(T_\w+|step\w*|iters|milestones.*|digest)"
    r"|algorithm\.optimizer\.(_args_\.)?1\..*(?<!__code__)"  # a scheduler's factory, whose result is recorded too
)


def find_cells(runs: list[Run], pool: Sequence[str] = ()) -> tuple[list[list[Run]], set[str]]:
    """Split runs that differ only along the seed's axis into cells. Also return the options that `pool` lets vary in these."""
    if has_only_seeds(runs[0]) or {*get_axis(runs[0])} <= {"seed", "train", "test"}:
        return [runs], set()  # all else follows from these
    changed = {key for run in runs for key in run.header.get(CHANGED_VALUES, ())}
    choices = _gather_choices(runs)
    drawn = _find_drawn_arguments(choices)
    unclear = _find_own_arguments(choices) - drawn
    ignored = changed | drawn | unclear
    stated = {key for key in choices.keys() - ignored if any(_is_named(key, name) for name in pool)}
    ignored |= stated
    families = dict(zip(map(id, runs), name_families(runs)))
    cells = group_runs(runs, lambda run: families[id(run)] + _name_choices(run, ignored))
    cells = [part for cell in cells for part in ([cell] if _may_draw_size(cell) else _split_sizes(cell))]
    # A function may fit its model to each fold, such as to its vocabulary.
    may_fit_folds = has_folds(runs) and not any(key.startswith("task.model.") for key in unclear)
    if not may_fit_folds and all(ARCHITECTURE in run.header for run in runs):
        cells = [part for cell in cells for part in group_runs(cell, partial(spell_values, [(ARCHITECTURE,)]))]
    for spell in _list_clues(runs, changed):
        cells = [part for cell in cells for part in _split_if_shared(cell, spell)]
    cells = [part for cell in cells for part in (_split_sizes(cell) if _repeats_seed(cell) else [cell])]
    return [part for cell in cells for part in _split_jobs(cell, changed)], stated


def _is_named(key: str, name: str) -> bool:
    """Return whether `pool=name` may concern a recorded option. A factory's record holds its rate in several forms."""
    name = ALIASES.get(name, name)
    if name == "lr" or name.startswith("optimizer"):
        return "optimizer" in key
    return f".{name}." in f".{key}."


def has_folds(runs: list[Run]) -> bool:
    """Return whether the data vary along the seed's axis, also inside task objects."""
    return "train" in get_axis(runs[0]) or any(_DATA.fullmatch(get_key(path)) for path in list_varying(runs))


def _list_choices(run: Run) -> dict[str, Any]:
    """Return the values that follow the seed only if the runs show it. Each positional argument has its own key."""
    setting = extract_setting(with_formulas(run.config))
    options = flatten_config(setting | {BUILT_OPTIMIZER: run.header.get(BUILT_OPTIMIZER)})
    for key in ("task.model._args_", "partition._args_", "algorithm.optimizer._args_"):
        if isinstance(options.get(key), list):
            options |= flatten_config({f"{key}.{index}": value for index, value in enumerate(options.pop(key))})
    chosen = {
        key: value
        for key, value in options.items()
        if not (any(keys.fullmatch(key) for keys in (_OF_PROBLEM, _DRAWS, OF_GRAPH, _SIZE)) or is_length(key, run))
    }
    hidden = run.header.get(HIDDEN_VALUES) or {}
    return chosen | {key: value for key, value in hidden.items() if _CHOSEN.fullmatch(key)}


def _gather_choices(runs: list[Run]) -> _Choices:
    values = defaultdict(list)
    for run in runs:
        for key, value in _list_choices(run).items():
            values[key].append((run, value))
    return values


def _find_drawn_arguments(choices: _Choices) -> set[str]:
    """Return the options that hold the seed, the workers' indices or sizes, or one count of steps for each fold."""
    keys = set()
    for key, pairs in choices.items():
        if _STEPS.fullmatch(key):
            counts = {(spell_values(_FOLD, run), dump(value)) for run, value in pairs}
            is_drawn = 1 < len(counts) == len(dict(counts))
        elif key.startswith("partition.") and any(isinstance(value, list) for _, value in pairs):
            is_drawn = any(isinstance(value, list) and float not in map(type, value) for _, value in pairs)
        else:
            is_seed = all(type(value) is int and value == run.config.get("seed") for run, value in pairs)
            is_drawn = is_seed and key.startswith(("task.model.", "partition."))
        if is_drawn:
            keys.add(key)
    return keys


def _find_own_arguments(choices: _Choices) -> set[str]:
    """Return the arguments of a user's model or partition for which each seed has its own integer or path.

    In `partial(build, seed + 1)`, that may be a seed or a depth. Only the model that was built can tell.
    """
    keys = set()
    for key, pairs in choices.items():
        part = re.match(r"(task\.model|partition)\.(?!.*(_target_|kind|layers)$)", key)
        if part and all(type(value) is int or (type(value) is str and _PATH.fullmatch(value)) for _, value in pairs):
            function = str(labels.get(pairs[0][0].config, f"{part[1]}._target_"))
            draws = {(dump(run.config.get("seed")), value) for run, value in pairs}
            is_own = 1 < len(draws) == len({value for _, value in draws}) == len(dict(draws))
            if is_own and not function.startswith("experiments.data."):
                keys.add(key)
    return keys


def _name_choices(run: Run, ignored: Collection[str]) -> str:
    """Return a text for the options that must not follow the seed."""
    return dump({key: value for key, value in _list_choices(run).items() if key not in ignored})


def _may_draw_size(runs: list[Run]) -> bool:
    """Return whether the number of workers may come with each seed's own graph or data."""
    return has_own_graph(runs[0]) if "graph" in get_axis(runs[0]) else has_folds(runs)


def _repeats_seed(runs: list[Run]) -> bool:
    return len(group_by_seed(runs)) < len(runs)


def _split_sizes(runs: list[Run]) -> list[list[Run]]:
    return group_runs(runs, partial(spell_values, [("config", "n")]))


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
