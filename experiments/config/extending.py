"""Extends a sweep with more values: finished jobs do not run again, as their folders are renamed to their new numbers."""

import contextlib
import itertools
import os
import random
import re
import time
from collections.abc import Iterator, Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Any

import yaml
from hydra.core.override_parser.overrides_parser import OverridesParser
from hydra.errors import HydraException

from experiments.record import records
from experiments.record.data_files import digest_files
from experiments.record.files import parse_json_object, read_regular_file
from experiments.record.identity import get_option, read_origin, replace_options

MOVED = "moved."  # prefix of folders between their old and their new number
# Versions 0.2.0 and 0.3.0 asked for these to continue an earlier sweep, which now continues with or without them.
FORMER_DEFAULTS = {"schedule.seed=0", "compressor=identity"}


@contextlib.contextmanager
def fixed_shuffle() -> Iterator[None]:
    """Seed Python's generator, from which Hydra draws the order of `shuffle(…)`, and restore it afterwards."""
    state = random.getstate()
    random.seed(0)
    try:
        yield
    finally:
        random.setstate(state)


def identify_jobs(overrides: Sequence[str], loader: Any = None) -> list[frozenset[str]]:
    """What identifies each job, in the order of their numbers; an empty list if Hydra's sweeper does not determine them.

    >>> [sorted(words) for words in identify_jobs(["n=4", "seed=0,1"])]
    [['n=4', 'seed=0'], ['n=4', 'seed=1']]
    """
    return [_identify_job(words) for words in overrides_of_jobs(overrides, loader)]


@fixed_shuffle()
def overrides_of_jobs(overrides: Sequence[str], loader: Any = None) -> list[tuple[str, ...]]:
    """The overrides that the sweeper gives each job. The grid of a swept choice multiplies only the jobs of that choice.

    >>> overrides_of_jobs(["study=a,b", "study=a -> seed=0,1"])
    [('seed=0', 'study=a'), ('seed=1', 'study=a'), ('study=b',)]
    """
    plain, grids = split_grids(overrides)
    jobs = _multiply(plain, loader)
    for choice, grid in grids.items():
        keys = set(map(_get_key, grid))
        points = _multiply(grid, loader)
        expanded: list[tuple[str, ...]] = []
        for job in jobs:
            rest = [word for word in job if _get_key(word) not in keys]
            expanded += [(*point, *rest) for point in points] if choice in job else [job]
        jobs = list(dict.fromkeys(expanded))
    return jobs


def split_grids(overrides: Sequence[str]) -> tuple[list[str], dict[str, list[str]]]:
    """The overrides of all jobs, and for each choice those that only its jobs have. These are written CHOICE -> OVERRIDE."""
    plain: list[str] = []
    grids: dict[str, list[str]] = {}
    for word in overrides:
        if match := re.fullmatch(r"([^\s'\"]+) -> (.+)", word, re.DOTALL):
            grids.setdefault(match[1], []).append(match[2])
        else:
            plain.append(word)
    return plain, grids


def _multiply(overrides: Sequence[str], loader: Any) -> list[tuple[str, ...]]:
    alternatives: dict[str, list[str]] = {}
    try:
        for word in OverridesParser.create(loader).parse_overrides(list(overrides)):
            values = word.sweep_string_iterator() if word.is_sweep_override() else [word.get_value_element_as_str()]
            alternatives[word.get_key_element()] = [f"{word.get_key_element()}={value}" for value in values]
    except HydraException:
        return []
    return list(itertools.product(*alternatives.values()))


def _identify_job(words: Sequence[str]) -> frozenset[str]:
    """What identifies a job. An option may gain `++` when the sweep gets more choices. Each job's config is checked anyway."""
    return frozenset(str(word).removeprefix("++") for word in words) - FORMER_DEFAULTS


def find_moved_files(folder: Path, overrides: Sequence[str], loader: Any = None) -> dict[str, str]:
    """For each override of a recorded job that names a data file, the override of this sweep that names a copy of it instead."""
    words = dict.fromkeys(word.removeprefix("++") for job in overrides_of_jobs(overrides, loader) for word in job)
    moved: dict[str, str] = {}
    checked = set(words)
    for job in records.find(folder):
        with contextlib.suppress(OSError, ValueError, KeyError):  # the job reports a damaged record
            header = records.read_header(job)
            for old in sorted((_read_overrides(job) or frozenset()) - checked):
                checked.add(old)
                new = (word for word in words if _get_key(word) == _get_key(old) and _names_same_data(word, header))
                if (word := next(new, None)) is not None:
                    moved[old] = word
    return moved


def _names_same_data(word: str, header: Mapping[str, Any]) -> bool:
    """Whether an override names the data that a recorded run had under the same key."""
    key, stored = _get_key(word), read_origin(header).files
    keys = [each for each in stored if f"{each}.".startswith(f"{key}.")]
    if not keys:
        return False
    value = {key: OverridesParser.create().parse_override(word).value()}
    files = digest_files(replace_options(header["config"], {each: get_option(value, each) for each in keys}))
    return all(files.get(each) == stored[each] for each in keys)


def is_extension(
    overrides: Sequence[str], former: Sequence[str], loader: Any = None, moved: Mapping[str, str] | None = None
) -> bool:
    """Whether a sweep has all jobs of a former one, and perhaps more. `moved` is from `find_moved_files`.

    >>> [is_extension(words.split(), ["seed=1,0"]) for words in ("seed=0,1,2", "seed=1,2", "n=4 seed=0,1")]
    [True, False, False]
    """
    before = {_follow(words, moved or {}) for words in identify_jobs(former, loader)}
    return bool(before) and before <= set(identify_jobs(overrides, loader))


def _follow(words: frozenset[str], moved: Mapping[str, str]) -> frozenset[str]:
    return frozenset(moved.get(word, word) for word in words)


def find_added_options(overrides: Sequence[str], former: Sequence[str], loader: Any = None) -> list[str]:
    """The options with one value that a sweep has and a former one lacks.

    >>> find_added_options(["n=4", "rounds=9", "batch=8,16", "seed=0,1"], ["n=4", "seed=0"])
    ['rounds=9']
    """
    known = set(map(_get_key, former))
    new = [word for word in overrides if _get_key(word) not in known and word not in FORMER_DEFAULTS]
    return [word for word in new if len(identify_jobs([word], loader)) == 1]


def _get_key(word: str) -> str:
    return word.lstrip("+~").partition("=")[0]


def find_jobs(folder: Path, overrides: Sequence[str], loader: Any = None) -> dict[Path, int]:
    """The numbers that the jobs in a folder have in this sweep, which may have gained options since they ran."""
    all_jobs = identify_jobs(overrides, loader)
    if len(set(all_jobs)) < len(all_jobs):  # the same job twice: their folders cannot be told apart
        return {}

    @cache
    def numbers_by(keys: frozenset[str]) -> dict[frozenset[str], int | None]:
        """The words of each job with these keys → its number; None if several have the same."""
        numbers: dict[frozenset[str], int | None] = {}
        for number, words in enumerate(all_jobs):
            part = frozenset(word for word in words if _get_key(word) in keys)
            numbers[part] = None if part in numbers else number
        return numbers

    exact, found = {words: number for number, words in enumerate(all_jobs)}, {}
    moved = find_moved_files(folder, overrides, loader)
    for path in folder.iterdir():
        if (
            path.name.removeprefix(MOVED).isdecimal()
            and not path.is_symlink()
            and (words := _read_overrides(path)) is not None
        ):
            words = _follow(words, moved)
            number = exact[words] if words in exact else numbers_by(frozenset(map(_get_key, words))).get(words)
            if number is not None:
                found[path] = number
    return found


def renumber_jobs(folder: Path, overrides: Sequence[str], loader: Any = None) -> None:
    """Rename the folders of jobs, whose names are numbers, to the numbers that the jobs have now.

    If this is killed, the next call completes it, as each record has the overrides of its job.
    """
    moves = {
        path: str(number) for path, number in find_jobs(folder, overrides, loader).items() if path.name != str(number)
    }
    unused = itertools.count(time.time_ns())  # so that no former call has left such a name
    temporary = {p: p if p.name.startswith(MOVED) else p.with_name(f"{MOVED}{next(unused)}") for p in moves}
    for path, new in temporary.items():
        if path != new:
            path.rename(new)
    for path, number in moves.items():
        if os.path.lexists(folder / number):  # a job that was killed before it had a record
            (folder / number).rename(folder / f".cut.{number}.{time.time_ns()}")
        temporary[path].rename(folder / number)


def _read_overrides(job: Path) -> frozenset[str] | None:
    """The overrides of a job, from its run.json or Hydra's files, which exist earlier; None if nothing has begun."""
    limit = records.MAX_BYTES[records.RUN]
    with contextlib.suppress(OSError, ValueError, TypeError, KeyError):
        return _identify_job(parse_json_object(read_regular_file(job / records.RUN, limit))["overrides"])
    with contextlib.suppress(OSError, ValueError, TypeError, yaml.YAMLError):
        return _identify_job(yaml.safe_load(read_regular_file(job / ".hydra" / "overrides.yaml", limit)))
    return None
