"""Recognizes a search that began with the points of an earlier release, so that it continues with them.

The file of trials does not name its sampler, and two samplers can share points after rounding to integers. So the sampler with
more stored points is taken.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from experiments._migrations.former_precedence import reset_model
from experiments.tuning import ranges
from experiments.tuning.halving import Point
from experiments.tuning.ranges import Values
from experiments.tuning.search_plan import spread_points


class Stored(NamedTuple):
    """The `options` of each stored trial, and the function that spells those of a method's trial at a point."""

    options: Sequence[Sequence[str]]
    spell: Callable[[Point], Sequence[str]]


def find_release(stored: Stored, space: Mapping[str, Values], trials: int, sampler: str) -> str:
    """Return the release that replaced the points with which a search began, or "" if it has today's."""
    if sampler != "local" and are_clustered(stored, space, trials):
        return "0.7.0"
    if sampler == "even" and _has_more(stored, ranges.points(space, trials), spread_points(space, trials)):
        return "0.9.0"
    return ""


def are_clustered(stored: Stored, space: Mapping[str, Values], trials: int) -> bool:
    """Return whether a search began with the points from before 0.7.0."""
    return _has_more(stored, ranges.points(space, trials, former=True), ranges.points(space, trials))


def _has_more(stored: Stored, points: Sequence[Point], others: Sequence[Point]) -> bool:
    """Return whether more of `points` are stored than of `others`."""
    tried = set(map(_drop_budget, stored.options))
    if not tried or points == others:
        return False

    def count_stored(candidates: Sequence[Point]) -> int:
        return len(tried & {_drop_budget(stored.spell(point)) for point in candidates})

    return count_stored(points) > count_stored(others)


def _drop_budget(options: Sequence[str]) -> tuple[str, ...]:
    """Return the options without the budget, which differs between the trials of one point, and a replaced model's."""
    return tuple(option for option in reset_model(options) if not option.startswith("budget="))
