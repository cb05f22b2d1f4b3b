"""Local search: change one option of the best point at a time (compass search; Kolda et al. 2003, SIAM Review 45(3)).

With few trials and many options, it makes better use of a sensible start than points that are spread over all ranges.

When the momentum μ changes, η changes too, so that η / (1 − μ) is constant. If possible, the chosen η stays a factor of 1.25
below any that broke down (see `broke_down`).
"""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence

from experiments.tuning.halving import Point, Trial
from experiments.tuning.ranges import Values, is_number, round_within

FACTOR = 1.5  # the initial multiplicative step in a logarithmic range
SHARE = 0.2  # the initial step in a uniform range, as a fraction of its width
REFINEMENTS = 3  # how often the steps are halved
MARGIN = 1.25  # the chosen step size stays this factor below one that broke down


def search_locally(
    space: Mapping[str, Values],
    start: Point,
    trials: int,
    cost: Callable[[Point], float | None],
    normalise: Callable[[Point], Point] = dict,
) -> None:
    """Minimize `cost` by compass search from `start`, evaluating at most `trials` points.

    The options are varied one at a time, in the order of `space`. A numeric option keeps moving while the cost falls, to the next
    value of its list or by a step in its range. Any other option tries each alternative. After a pass over all options without
    improvement, the steps are halved.

    Args:
        start: a value for every option.
        cost: lower is better, and infinity means that the run diverged. None marks an invalid point, which uses up no trial.
        normalise: maps a point to the one that is run. Points that map to the same one count as one trial.

    >>> from experiments.tuning.local import search_locally
    >>> tried = []
    >>> search_locally({"lr": (0.01, 10, True)}, {"lr": 1.0}, 6, lambda p: tried.append(p["lr"]) or abs(p["lr"] - 2.6))
    >>> tried
    [1.0, 1.5, 2.25, 3.38, 2.76, 3.05]
    """
    search = _Search(space, start, trials, cost, normalise)
    for refinement in range(REFINEMENTS + 1):
        while search.improve(scale=0.5**refinement):
            pass


def choose_with_margin(trials: Sequence[Trial], space: Mapping[str, Values], higher_is_better: bool) -> Trial:
    """Return the best of the sorted trials, or the best with a safety margin if a slightly larger step size broke down.

    The best learning rate of a few seeds often lies at the edge of stability, and diverges on other seeds. Step sizes are the
    logarithmic ranges.

    >>> from experiments.tuning.local import Trial, choose_with_margin
    >>> trials = [Trial((), {"lr": lr}, 9, value) for lr, value in ((0.32, 0.83), (0.3, 0.82), (0.2, 0.81), (0.34, 0.5))]
    >>> choose_with_margin(trials, {"lr": (0.01, 1, True)}, higher_is_better=True).point
    {'lr': 0.2}
    """
    best = trials[0]

    def is_broken(trial: Trial) -> bool:
        return broke_down(trial.value, best.value, higher_is_better)

    for key, value in best.point.items():
        values = space[key]
        if isinstance(values, list) or not values[2]:
            continue
        along_axis = [trial for trial in trials if {**trial.point, key: value} == best.point]
        broken = [trial.point[key] for trial in along_axis if is_broken(trial) and trial.point[key] > value]
        limit = min(broken, default=math.inf) / MARGIN
        safe = [trial for trial in along_axis if trial.point[key] <= limit and not is_broken(trial)]
        if value > limit and safe:
            return safe[0]
    return best


def broke_down(value: float, best: float, higher_is_better: bool) -> bool:
    """Return whether a run diverged, lost a tenth of the best accuracy, or has twice the best loss."""
    limit = find_breakdown_limit(best, higher_is_better)
    return not (value >= limit if higher_is_better else value <= limit)


def find_breakdown_limit(best: float, higher_is_better: bool) -> float:
    """Return the worst value of the metric that does not count as a breakdown, given the best value."""
    return best - 0.1 * abs(best) if higher_is_better else best + abs(best)


class _Search:
    """The state of a compass search: the best point so far, and the points that have been tried."""

    def __init__(
        self,
        space: Mapping[str, Values],
        start: Point,
        trials: int,
        cost: Callable[[Point], float | None],
        normalise: Callable[[Point], Point],
    ) -> None:
        self._space = space
        self._trials_left = trials
        self._cost = cost
        self._normalise = normalise
        self._seen: list[Point] = []
        self._directions = dict.fromkeys(space, 1)  # the one that has helped last is tried first
        self._best = dict(start)
        self._least = math.inf
        self._try_point(self._best)

    def improve(self, scale: float) -> bool:
        """Vary each option in turn, and return whether the best point has changed."""
        before = self._best
        for key, values in self._space.items():
            if isinstance(values, list) and not all(map(is_number, values)):
                for value in values:
                    self._try_point(self._best | {key: value})
                continue
            first = self._directions[key] if math.isfinite(self._least) else -1  # smaller values diverge less
            for direction in (first, -first):
                if self._walk(key, direction, scale):
                    self._directions[key] = direction
                    break
        return self._best is not before

    def _walk(self, key: str, direction: int, scale: float) -> bool:
        """Move one option in one direction while the cost falls, and return whether the best point has changed."""
        before = self._best
        values = self._space[key]
        for value in _steps(values, before[key], direction, scale):
            improved = self._try_point(self._move(key, value))
            # While every run diverges, keep lowering the step size even without improvement.
            escapes = math.isinf(self._least) and direction < 0 and isinstance(values, tuple) and values[2]
            if not (improved or escapes) or not self._trials_left:
                break
        return self._best is not before

    def _move(self, key: str, value: float) -> dict[str, object]:
        """Return the best point with one value changed. A new momentum μ also changes η, to keep η / (1 − μ) constant."""
        point = self._best | {key: value}
        rate = key.removesuffix("momentum") + "lr"
        rates = self._space.get(rate)
        if key.endswith("momentum") and isinstance(rates, tuple) and max(value, self._best[key]) < 1:
            point[rate] = round_within(point[rate] * (1 - value) / (1 - self._best[key]), rates)
        return point

    def _try_point(self, point: dict[str, object]) -> bool:
        """Run a point, unless it has run or the trials are used up; returns whether it is the new best."""
        normal = self._normalise(point)
        if normal in self._seen or not self._trials_left:
            return False
        self._seen.append(normal)
        cost = self._cost(normal)
        if cost is None:
            return False
        self._trials_left -= 1
        if cost >= self._least:
            return False
        self._best = point
        self._least = cost
        return True


def _steps(values: Values, start: float, direction: int, scale: float) -> Iterator[float]:
    """Yield the values that follow `start` in one direction, up to the end of the list or range."""
    if isinstance(values, list):
        yield from sorted((value for value in values if direction * (value - start) > 0), reverse=direction < 0)
        return
    low, high, logarithmic = values
    while True:
        if logarithmic:
            value = round_within(start * FACTOR ** (direction * scale), values)
        else:
            value = round_within(start + direction * scale * SHARE * (high - low), values)
        if value == start:
            return
        yield value
        start = value
