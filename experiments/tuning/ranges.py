"""Parses the search space, a list or range of values for each option, and covers it evenly with points."""

import itertools
import math
import re
from collections.abc import Mapping
from typing import Any, TypeGuard

import yaml

from experiments._migrations import former_searches
from experiments.config import limits

RANGE = re.compile(r"(log)?uniform\(\s*([^,\s]+)\s*,\s*([^,\s]+)\s*\)")
Values = list[Any] | tuple[float, float, bool]  # a list, or a range: low, high, and whether it is logarithmic


def read(text: str) -> dict[str, Values]:
    """Parse a search space such as `{optimizer.lr: loguniform(1e-3, 1), algorithm.gamma: [0.1, 0.3, 1]}`.

    A list stays a list, and a range becomes (low, high, is_logarithmic).

    >>> read("{optimizer.lr: loguniform(1e-3, 1), batch: [16, 32]}")
    {'optimizer.lr': (0.001, 1.0, True), 'batch': [16, 32]}
    """
    # Without quotes, YAML would split a range at its comma.
    quoted = RANGE.sub(lambda match: f"'{match[0]}'", text)
    try:
        limits.check_yaml(quoted)
        parsed = yaml.safe_load(quoted)
    except yaml.YAMLError as error:
        raise ValueError(f"over={text:.200} cannot be read ({' '.join(str(error).split())}). {REMEDY}") from None
    if not isinstance(parsed, dict) or not parsed:
        raise ValueError(f"over={text} must map options to their values. {REMEDY}")
    space: dict[str, Values] = {}
    if fixed := {"seed", "rounds", "budget", "evaluate_every"} & parsed.keys():
        raise ValueError(
            f"over={{{min(fixed)}: …}} has no effect. The tuner sets each trial's seeds, and trains it for a fraction of "
            "rounds=… or budget=…. Remove this option from over."
        )
    for key, values in parsed.items():
        match = RANGE.fullmatch(values) if isinstance(values, str) else None
        if match:
            low, high = _parse_bound(key, match[2]), _parse_bound(key, match[3])
            if not -math.inf < low < high < math.inf or (match[1] and low <= 0):
                rule = "0 < low < high" if match[1] else "low < high"
                raise ValueError(f"{key}: {values} is not a valid range. Its bounds must be finite, with {rule}.")
            space[str(key)] = low, high, bool(match[1])
        elif isinstance(values, list) and values:
            space[str(key)] = [_float_if_numeric(value) for value in values]
        else:
            raise ValueError(f"{key}: {values} must be a non-empty list or a range. {REMEDY}")
    return space


REMEDY = "Write over='{optimizer.lr: loguniform(1e-3, 1), algorithm.gamma: [0.1, 0.3, 1]}'."


def _float_if_numeric(value: Any) -> Any:
    """Convert a numeric string to a float, because YAML reads 1e-3 as a string."""
    try:
        return float(value) if isinstance(value, str) else value
    except ValueError:
        return value


def _parse_bound(key: Any, text: str) -> float:
    try:
        return float(text)
    except ValueError:
        raise ValueError(f"{key}: {text} is not a number. {REMEDY}") from None


def points(ranges: Mapping[str, Any], trials: int, *, former: bool = False) -> list[dict[str, Any]]:
    """Return the points to try: every combination of the lists, each with as many values of the ranges as `trials` allows.

    One range is cut into equal steps. Several ranges are covered by `sobol_places`, or with `former` by the sequence that a
    stored search may have used.

    >>> [round(point["lr"], 3) for point in points({"lr": (0.001, 1.0, True)}, 4)]
    [0.001, 0.01, 0.1, 1.0]
    >>> points({"batch": [16, 32], "clip": [1]}, 9)
    [{'batch': 16, 'clip': 1}, {'batch': 32, 'clip': 1}]
    """
    lists = {key: values for key, values in ranges.items() if isinstance(values, list)}
    spans = {key: values for key, values in ranges.items() if not isinstance(values, list)}
    limits.check_combinations(math.prod(map(len, lists.values())))
    list_points = [dict(zip(lists, values)) for values in itertools.product(*lists.values())]
    if not spans:
        return list_points
    count = max(2, trials // len(list_points))
    if len(spans) == 1:
        places = [[k / (count - 1)] for k in range(count)]
    elif former:
        places = former_searches.list_clustered_places(count, len(spans))
    else:
        places = sobol_places(count, len(spans))
    range_points = [{key: value_at(span, u) for (key, span), u in zip(spans.items(), place)} for place in places]
    return [from_lists | from_ranges for from_lists in list_points for from_ranges in range_points]


def sobol_places(count: int, dimensions: int) -> list[list[float]]:
    """Return the first `count` points of a shifted Sobol sequence in the unit cube, as a list of shape (count, dimensions).

    Along every axis, the first 2^m points are equally spaced, and the following points halve the gaps. So no gap is as wide as
    2 / count, and a larger count keeps the points of a smaller one. The sequence is not scrambled, because the result of
    scrambling may depend on the version of SciPy.

    >>> sorted(round(24 * x) for x, _ in sobol_places(8, 2))
    [2, 5, 8, 11, 14, 17, 20, 23]
    """
    from scipy.stats import qmc  # slow to import

    sequence = qmc.Sobol(dimensions, scramble=False).random_base2(math.ceil(math.log2(count)))
    # A shift by thirds keeps the outermost points about equally far from both ends, for every m.
    shifts = [(1 + axis % 2) / 3 for axis in range(dimensions)]
    return ((sequence[:count] + shifts) % 1).tolist()


def value_at(span: tuple[float, float, bool], u: float) -> float:
    """Return the value at the fraction `u` of the range, rounded by `round_within`."""
    low, high, logarithmic = span
    value = low * (high / low) ** u if logarithmic else low + (high - low) * u
    return round_within(value, span)


def round_within(value: float, span: tuple[float, float, bool]) -> float:
    """Round to three significant digits and clamp to the range. A narrow range gets enough digits for fifty steps.

    >>> round_within(0.12345, (0.0, 1.0, False)), round_within(0.99962, (0.99, 0.9999, False))
    (0.123, 0.9996)
    >>> value_at((0.99, 0.9999, False), 1.0), value_at((0.5, 0.9999, False), 1.0)
    (0.9999, 0.9999)
    """
    low, high, _ = span
    digits = 3
    while value and digits < 17 and 10.0 ** (math.floor(math.log10(abs(value))) + 1 - digits) > (high - low) / 50:
        digits += 1
    return min(max(float(f"{value:.{digits}g}"), low), high)


def round_to_whole(value: float, span: tuple[float, float, bool]) -> int:
    """Round to the nearest integer in the range, or simply to the nearest integer if the range contains none.

    >>> [round_to_whole(value, (1.4, 3.6, False)) for value in (1.4, 2.6, 3.6)]
    [2, 3, 3]
    """
    low, high = math.ceil(span[0]), math.floor(span[1])
    if low > high:
        return round(value)
    return min(max(round(value), low), high)


def is_number(value: object) -> TypeGuard[float]:
    """Return whether a value is an int or a float, but not a bool."""
    return isinstance(value, int | float) and not isinstance(value, bool)
