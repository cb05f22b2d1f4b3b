"""Chooses the points of a search with `sampler=even`, and describes a search before it starts."""

import itertools
import math
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from experiments._overrides import read_value
from experiments.comparison.stats.significance import join_labels
from experiments.config.limits import check_combinations
from experiments.record.provenance.search_origin import UNEQUAL
from experiments.tuning import ranges
from experiments.tuning.halving import THIRD, Point, lengths, words
from experiments.tuning.ranges import Values

_GOLDEN_RATIO = (1 + math.sqrt(5)) / 2
_FEWEST_VALUES = 3  # that cover a range: its ends and its middle


def spread_points(space: Mapping[str, Values], trials: int) -> list[dict[str, Any]]:
    """Return the points of `ranges.points`, unless lists leave a range only its two ends.

    In that case the range gets a value for each trial, and the combinations of the lists take turns.

    >>> [(point["batch"], point["lr"]) for point in spread_points({"lr": (0.001, 1.0, True), "batch": [16, 32]}, 4)]
    [(16, 0.001), (32, 0.01), (16, 0.1), (32, 1.0)]
    """
    lists = {key: values for key, values in space.items() if isinstance(values, list)}
    spans = {key: values for key, values in space.items() if not isinstance(values, list)}
    combinations = math.prod(map(len, lists.values()))
    if len(spans) != 1 or combinations == 1 or trials // combinations > 2:
        return ranges.points(space, trials)
    check_combinations(combinations)
    ((key, span),) = spans.items()
    from_lists = [dict(zip(lists, values)) for values in itertools.product(*lists.values())]
    # With a stride near the golden section, every value of a list meets all parts of the range.
    strides = (stride for stride in range(1, combinations) if math.gcd(stride, combinations) == 1)
    stride = min(strides, key=lambda stride: abs(stride - combinations / _GOLDEN_RATIO))
    count = max(trials, combinations, 3)
    return [from_lists[k * stride % combinations] | {key: ranges.value_at(span, k / (count - 1))} for k in range(count)]


class Plan(NamedTuple):
    """The search for one method's options.

    Attributes:
        space: the options that the method tunes.
        points: its configurations, or None if the sampler chooses them from the results.
        count: the number of configurations, at most.
        rounds: the length of a full trial.
        halving: whether only the best configurations reach that length.
    """

    space: Mapping[str, Values]
    points: Sequence[Point] | None
    count: int
    rounds: int
    halving: bool

    def describe(self) -> str:
        rungs = lengths(self.count, self.rounds) if self.halving else [self.rounds]
        text = f"{self.count} {'configuration' if self.count == 1 else 'configurations'} for {rungs[0]} rounds"
        if self.points is None:
            text = f"up to {text}"
        count = self.count
        for rung in rungs[1:]:
            count = math.ceil(count / THIRD)
            text += f", the best {count} for {rung}"
        return "; ".join([text, *map(self._describe_option, self.space)])

    def list_values(self, key: str) -> list[Any]:
        """Return the distinct values that the points give to an option."""
        return list({repr(point[key]): point[key] for point in self.points or () if key in point}.values())

    def count_if_sparse(self, key: str) -> int:
        """Return the fewest values of a range that a combination of the lists gets, or 0 if they cover the range."""
        span = self.space[key]
        if isinstance(span, list):
            return 0
        lists = [other for other, values in self.space.items() if isinstance(values, list)]
        tried: dict[str, set[Any]] = {}
        for point in self.points or ():
            if key in point:
                tried.setdefault(repr([point.get(other) for other in lists]), set()).add(point[key])
        enough = _FEWEST_VALUES
        if all(type(value) is int for value in self.list_values(key)):
            enough = min(enough, math.floor(span[1]) - math.ceil(span[0]) + 1)
        fewest = min(map(len, tried.values()), default=0)
        return fewest if fewest < enough else 0

    def list_caveats(self) -> list[str]:
        """Name the ranges that get too few values."""
        return [f"the search tried too few values of {key}" for key in self.space if self.count_if_sparse(key)]

    def _describe_option(self, key: str) -> str:
        values = self.space[key]
        if isinstance(values, list):
            return f"{key}: {join_labels([read_value(words({key: value})[0]) for value in values])}"
        if tried := self.list_values(key):
            return f"{key}: {len(tried)} values from {min(tried):g} to {max(tried):g}"
        return f"{key}: from {values[0]:g} to {values[1]:g}"


def format_plans(plans: Mapping[str, Plan], metric: str, seeds: int, maximize: bool) -> str:
    """Describe the searches of all methods, with one line for those that have the same plan."""
    methods: dict[str, list[str]] = {}
    for name, plan in plans.items():
        methods.setdefault(plan.describe(), []).append(name)
    extreme = "highest" if maximize else "lowest"
    lines = [f"plan: choose by the {extreme} {metric}, with {seeds} {'seed' if seeds == 1 else 'seeds'} in each trial"]
    for text, names in methods.items():
        if len(methods) > 1:
            text = f"{join_labels(names)}: {text}"
        elif len(names) > 1:
            text = f"each of {len(names)} methods: {text}"
        lines.append(f"  {text}")
    return "\n".join(lines)


def find_weaknesses(plans: Mapping[str, Plan]) -> list[str]:
    """Return warnings if the methods get unequal numbers of configurations, or a range gets too few values."""
    warnings = []
    counts = {name: plan.count for name, plan in plans.items()}
    fewest = min(counts, key=counts.__getitem__)
    most = max(counts, key=counts.__getitem__)
    if counts[most] > UNEQUAL * counts[fewest]:
        warnings.append(
            f"{most} gets {counts[most]} configurations and {fewest} only {counts[fewest]}, which is unfair. For equal "
            f"numbers, give an option that all methods have a range, and pass trials={counts[most]} or more"
        )
    for name, plan in plans.items():
        of_method = f" of {name}" if len(plans) > 1 else ""
        combinations = math.prod(len(values) for values in plan.space.values() if isinstance(values, list))
        remedy = f"For {_FEWEST_VALUES}, pass trials={_FEWEST_VALUES * combinations}"
        for key in plan.space:
            if not (count := plan.count_if_sparse(key)):
                continue
            if len(plan.list_values(key)) == 2:
                warnings.append(f"the range of {key}{of_method} gets only two values. {remedy}")
            elif combinations > 1:
                warnings.append(
                    f"a combination of the lists{of_method} gets only {count} {'value' if count == 1 else 'values'} of {key}, "
                    f"so the best one may lose through a poor {key}. {remedy}"
                )
    return warnings
