"""Keeps runs apart whose records cannot tell whether they had the same code, until `pool=` says that they had.

Each version of Python has its own hashes for one function. Such runs get the key `python`, and each function gets the hashes of
one version, so that this key is all that keeps them apart. Runs with a function that could not be read get the key `unreadable`.
"""

from collections import defaultdict
from collections.abc import Hashable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from experiments.comparison.note import Note
from experiments.comparison.selection import labels
from experiments.comparison.selection.repeats import name_seed
from experiments.comparison.selection.versions import UNVERIFIED, with_key
from experiments.comparison.stats.significance import join_labels
from experiments.record.files import printable
from experiments.record.provenance import bytecode
from experiments.record.provenance.settings import (
    BUILT_OPTIMIZER,
    CALLED,
    CONTENT,
    HIDDEN_VALUES,
    LABELS,
    OMITTED_VALUES,
    UNREADABLE,
    dump,
    flatten_config,
)
from experiments.record.provenance.sweep_point import SWEEP_POINT
from experiments.record.records import Run

_PYTHON = "python"
# Header keys added for comparisons
_OWN_PYTHON = "own_python"  # the version, if the run's code has other hashes under another one
_IS_UNMATCHED = "is_unmatched"  # several functions of that other version fit


class _Hidden(NamedTuple):
    """A function whose hash is a hidden value."""

    path: str
    name: str
    has_source: bool  # whether the config's `code` hashes its source, which is the same for all versions


class _Version(NamedTuple):
    """One hash of a function, and the indices of the runs that have it."""

    value: Any
    runs: list[int]


def align_hashes(runs: list[Run]) -> list[Run]:
    """Give each function the same hash under all versions of Python, and mark the runs for `add_keys`."""
    if len({str(run.header.get(_PYTHON)) for run in runs}) == 1:
        return runs
    runs = list(map(_drop_generated_members, runs))
    hashes = list(map(_list_hashes, runs))
    pythons = _list_pythons(runs, hashes)
    seen: dict[Hashable, dict[str, dict[str, _Version]]] = defaultdict(lambda: defaultdict(dict))
    for index, found in enumerate(hashes):
        for function, value in found.items():
            seen[function][pythons[index]].setdefault(dump(value), _Version(value, [])).runs.append(index)
    changes: list[dict[Any, Any]] = [{} for _ in runs]
    marks: list[dict[str, Any]] = [{} for _ in runs]
    for function, by_python in seen.items():
        chosen = max(by_python, key=lambda python: (len(by_python[python]), python))
        for python in by_python.keys() - {chosen}:
            for own, others, is_match in _pair_versions(function, by_python[python], by_python[chosen], runs):
                for index in own.runs if is_match else ():
                    changes[index][function] = others[0].value
                if not (isinstance(function, _Hidden) and function.has_source):
                    for index in (index for version in (own, *others) for index in version.runs):
                        marks[index] |= {_OWN_PYTHON: pythons[index]} | ({} if is_match else {_IS_UNMATCHED: True})
    return list(map(_change_run, runs, changes, marks))


def _drop_generated_members(run: Run) -> Run:
    if not (values := run.header.get(HIDDEN_VALUES)):
        return run
    kept = {path: value for path, value in values.items() if not bytecode.GENERATED.search(path)}
    return replace(run, header=run.header | {HIDDEN_VALUES: kept})


def _list_hashes(run: Run) -> dict[Any, Any]:
    config, values = run.header.get("config", {}), run.header.get(HIDDEN_VALUES) or {}
    paths = [path.removesuffix(bytecode.CODE) for path in values if path.endswith(bytecode.CODE)]
    hashes: dict[Any, Any] = bytecode.list_hashes(config)
    if not (paths or config.get("code")):  # a graph model with only a library's layers
        hashes = {function: value for function, value in hashes.items() if CONTENT not in function.place}
    of_script = any(CONTENT not in function.place for function in hashes) or "<lambda>" in values.values()
    source = None if of_script else config.get("code")
    for path in paths:
        owner = labels.get(config, "algorithm._target_") if path.startswith("algorithm.class") else None
        name = dump([values.get(path + CALLED), owner, source])
        hashes[_Hidden(path, name, bool(source))] = values[path + bytecode.CODE]
    return hashes


def _list_pythons(runs: list[Run], hashes: list[dict[Any, Any]]) -> list[str]:
    """Return the version of each run. A record that names none has none, unless it shares a hash with one that does."""
    stated = [str(run.header.get(_PYTHON, "")) for run in runs]
    known = {dump(value): python for python, found in zip(stated, hashes) if python for value in found.values()}
    known.pop(dump({"code": None}), None)  # of a class without methods
    return [
        python or next(filter(None, (known.get(dump(value)) for value in found.values())), "")
        for python, found in zip(stated, hashes)
    ]


def _pair_versions(
    function: Any, own: Mapping[str, _Version], other: Mapping[str, _Version], runs: list[Run]
) -> Iterator[tuple[_Version, list[_Version], bool]]:
    """Yield each hash that the other Python lacks with those that may stand for it, and whether one alone does."""
    left, right = ({text: each for text, each in a.items() if text not in b} for a, b in ((own, other), (other, own)))
    clues = {text: _gather_clues(function, [runs[i] for i in each.runs]) for text, each in (left | right).items()}

    def find_fitting(text: str, candidates: Mapping[str, _Version]) -> list[str]:
        fitting = list(candidates)
        for level, facts in enumerate(clues[text]):
            # A config's hash covers the values that a function has captured. All else only breaks ties.
            if len(fitting) > 1 or (level == 0 and not isinstance(function, _Hidden)):
                fitting = [each for each in fitting if all(clues[each][level].get(k, v) == v for k, v in facts.items())]
        return fitting

    for text, version in left.items():
        if fitting := find_fitting(text, right):
            yield (
                version,
                [right[each] for each in fitting],
                len(fitting) == 1 and find_fitting(fitting[0], left) == [text],
            )


def _gather_clues(function: Any, runs: list[Run]) -> list[dict[str, str]]:
    """Return what all runs with one hash agree on: the function's values, their labels, and their place in a sweep."""
    path = function.path if isinstance(function, _Hidden) else bytecode.find_path(function)

    def list_clues(run: Run) -> list[set[tuple[str, str]]]:
        values = bytecode.read_plain_values(run.header, path)
        if path.partition(".")[0] in ("", "model") and (model := labels.get(run.header, "setup.model")):
            values["size"] = str(model).partition(" parameters")[0]
        if path.startswith("algorithm.optimizer"):
            values |= flatten_config({BUILT_OPTIMIZER: run.header.get(BUILT_OPTIMIZER) or {}})
        levels = values, run.header.get(LABELS) or {}, labels.get(run.header, f"{SWEEP_POINT}.cell") or {}
        return [{(key, dump(value)) for key, value in level.items()} for level in levels]

    return [dict(set.intersection(*level)) for level in zip(*map(list_clues, runs))]


def _change_run(run: Run, changes: Mapping[Any, Any], marks: dict[str, Any]) -> Run:
    header = run.header | marks
    if hidden := {each.path + bytecode.CODE: value for each, value in changes.items() if isinstance(each, _Hidden)}:
        header[HIDDEN_VALUES] = header[HIDDEN_VALUES] | hidden
    if hashes := {each: value for each, value in changes.items() if not isinstance(each, _Hidden)}:
        header["config"] = bytecode.replace_hashes(header["config"], hashes)
    return replace(run, header=header)


def _list_unreadable(run: Run) -> list[str]:
    return [path for path, reason in run.header.get(OMITTED_VALUES, {}).items() if reason == UNREADABLE]


def add_keys(runs: list[Run]) -> list[Run]:
    """Add the keys `python` and `unreadable`, if any run needs them. The header's `UNVERIFIED` gets their names."""
    seeds: dict[str, int] = {}
    pythons = [
        f"Python {run.header[_OWN_PYTHON] or 'of an unknown version'}" if _OWN_PYTHON in run.header else ""
        for run in runs
    ]
    unreadable = [
        f"unreadable #{seeds.setdefault(name_seed(run), len(seeds) + 1)}" if _list_unreadable(run) else ""
        for run in runs
    ]
    for name, texts in ((_PYTHON, pythons), (UNREADABLE, unreadable)):
        if any(texts):
            key = f"_{name}" if any(name in run.config for run in runs) else name  # a user's key keeps its name
            runs = [with_key(run, key, printable(text, 40)) for run, text in zip(runs, texts)]
            runs = [
                replace(run, header=run.header | {UNVERIFIED: run.header.get(UNVERIFIED, {}) | {name: key}})
                for run in runs
            ]
    return runs


def describe_keys(runs: Sequence[Run], pooled: Sequence[str]) -> Iterator[Note]:
    """Yield a note for each of these keys that still keeps runs apart. `pooled` are the keys of `pool=`."""
    for name, key in runs[0].header.get(UNVERIFIED, {}).items():
        texts = sorted({run.config[key] for run in runs} - {""})
        joins = f"pool={','.join(map(printable, dict.fromkeys([*pooled, key])))} joins them"
        if name == UNREADABLE and len(texts) > 1:
            paths = join_labels(list(dict.fromkeys(printable(path) for run in runs for path in _list_unreadable(run))))
            yield Note(
                f"{paths} could not be read, so each seed has its own row", f"If they had the same settings, {joins}"
            )
        elif name == _PYTHON:
            fact = "hashes of code cannot be compared across versions of Python"
            apart = "several of your functions look alike in their records. Pass a dict with a name for each function's runs"
            is_unmatched = any(_IS_UNMATCHED in run.header for run in runs)
            if len(texts) > 1:
                advice = f"If you have not edited that code, {joins}" + (f". But {apart}" if is_unmatched else "")
                yield Note(f"{fact}, so the runs of {join_labels(texts)} have their own rows", advice)
            elif is_unmatched and key in pooled:
                yield Note(f"{fact}, and {apart}", kind="author")
