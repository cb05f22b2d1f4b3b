"""Limits on configs, checked before a short input can expand beyond the memory or the stack."""

import copy
import itertools
import math
import re

import yaml
from hydra.core.override_parser.types import Override, RangeSweep

from experiments._overrides import read_spelling

MOST_RUNS = 100_000  # of a sweep
MOST_COMBINATIONS = 1_000_000  # of the lists of a search, which need not all be tried
MOST_LEVELS = 32  # of nested lists and mappings
MOST_ALIASED = 100_000  # values that the aliases of a YAML text stand for
_QUOTED = re.compile(r"""(['"])[^$]*?\1""")  # an interpolation is parsed even within quotes
_TOO_DEEP = f"it is nested more than {MOST_LEVELS} levels deep"


def check_runs(count: int) -> None:
    """Raise ValueError if a sweep of `count` runs is too large."""
    if count > MOST_RUNS:
        raise ValueError(f"A sweep has at most {MOST_RUNS:,} runs, and this one has {count:,}. Sweep fewer values.")


def check_combinations(count: int) -> None:
    """Raise ValueError if the lists of a search have too many combinations to be enumerated."""
    if count > MOST_COMBINATIONS:
        raise ValueError(
            f"The lists of over may have {MOST_COMBINATIONS:,} combinations, but have {count:,}. Replace some by ranges."
        )


def count_values(override: Override) -> int:
    """Return the number of values that an override sweeps, without listing those of a range."""
    sweep = override.value()
    if isinstance(sweep, RangeSweep) and sweep.start is not None and sweep.stop is not None and sweep.step:
        steps = (sweep.stop - sweep.start) / sweep.step
        if not math.isfinite(steps):
            raise ValueError(f"{override.input_line} has no end. Give the range a finite start and stop.")
        if steps > MOST_RUNS:
            return math.ceil(steps)
    if getattr(sweep, "shuffle", False):  # listing it would use up the random numbers that decide the order of the jobs
        override = copy.deepcopy(override)
        vars(override.value())["shuffle"] = False
    return sum(1 for _ in override.sweep_string_iterator()) if override.is_sweep_override() else 1


def check_override(text: str) -> None:
    """Raise ValueError if the key or the value of an override is nested too deeply."""
    if read_spelling(text).count(".") + _count_levels(text) > MOST_LEVELS:
        raise ValueError(f"{text:.40}… cannot be read: {_TOO_DEEP}.")


def _count_levels(text: str) -> int:
    brackets = re.findall(r"[][(){}]", _QUOTED.sub("", text))
    return max(itertools.accumulate(1 if bracket in "[({" else -1 for bracket in brackets), default=0)


def check_yaml(text: str) -> None:
    """Raise YAMLError if a text is invalid or nested too deeply, or if its aliases stand for too many values.

    >>> check_yaml("a: &a [1, *a]")
    Traceback (most recent call last):
    yaml.error.YAMLError: its aliases stand for more than 100,000 values
    """
    anchored: dict[str | None, tuple[float, int]] = {}  # the values and the levels below each anchor
    opened: list[tuple[str | None, float]] = []  # the anchor of each open list or mapping, and the values before it
    deepest = [0]  # the level that the text, and each open list or mapping, has reached
    written = aliased = 0.0
    for event in yaml.parse(text, yaml.SafeLoader):
        levels = 0
        if isinstance(event, yaml.CollectionStartEvent):
            anchored[event.anchor] = math.inf, 0  # an alias within it never ends
            opened.append((event.anchor, written + aliased))
            deepest.append(0)
            written += 1
        elif isinstance(event, yaml.CollectionEndEvent):
            anchor, before = opened.pop()
            levels = deepest.pop() - len(opened)
            anchored[anchor] = written + aliased - before, levels
        elif isinstance(event, yaml.AliasEvent):
            values, levels = anchored.get(event.anchor, (1, 0))
            aliased += values
        elif isinstance(event, yaml.ScalarEvent):
            written += 1
            levels = _count_levels(event.value) if "${" in event.value else 0
        deepest[-1] = max(deepest[-1], len(opened) + levels)
        if aliased > MOST_ALIASED:
            raise yaml.YAMLError(f"its aliases stand for more than {MOST_ALIASED:,} values")
        if deepest[-1] > MOST_LEVELS:
            raise yaml.YAMLError(_TOO_DEEP)
