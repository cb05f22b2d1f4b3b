"""The stress test of tuned learning rates: short runs at a larger rate on further seeds, and a step back if one breaks down.

The best rate of a few seeds often lies at the edge of stability. A short run is the beginning of a full one, with its warm-up and
its schedule, so it stays near the peak rate for as long as the full run would.
"""

import math
import re
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from experiments.record.keys import higher_is_better
from experiments.tuning.halving import Point, Trial, Tuner, words
from experiments.tuning.local import broke_down, find_breakdown_limit
from experiments.tuning.ranges import Values, is_number, round_within

FACTOR = 1.3  # by which a rate is raised, and lowered in a step back
SHARE = 0.25  # of the rounds after the warm-up, at which a short run stops
SEEDS = 3  # for one rate; one fewer for each of several
STEPS_BACK = 4  # at most
NOISE = 0.05  # a smaller fall of the accuracy is no breakdown, even if the run has learned so little that it is a tenth
RATE = re.compile(r"(^|[._])(lr|learning_rate)$")  # the key of one


class Stressed(NamedTuple):
    """The outcome of `stress_rates`.

    Attributes:
        trials: those of the search and of the steps back, the chosen one first.
        survived: False if the chosen rates broke down too, as no further step back was possible.
        notes: a sentence on each test.
    """

    trials: list[Trial]
    survived: bool
    notes: list[str]


def stress_rates(
    tuner: Tuner, trials: Sequence[Trial], space: Mapping[str, Values], factor: float = FACTOR
) -> Stressed:
    """Lower the chosen learning rates until each, raised alone by `factor`, survives short runs on the seeds after the tuner's.

    A step back divides a rate by `factor`, or takes the next lower value of its list. It stays within `space`, and gets a full
    trial. The tuner remembers all runs.

    Args:
        trials: from `search`, the chosen one first.
        space: as given to `search`.
    """
    chosen = trial = trials[0]
    rates = _find_rates(chosen.point, space)
    if not rates or math.isnan(chosen.value):
        return Stressed(list(trials), not rates, [])
    first = max(tuner.seeds) + 1
    seeds = range(first, first + (SEEDS if len(rates) == 1 else SEEDS - 1))
    tried, notes, key, survived = list(trials), list[str](), rates[0], False
    for steps in range(STEPS_BACK + 1):
        if math.isnan(trial.value):
            notes.append(f"{_name(trial.point, key)} diverged in its full trial")
        else:
            chosen = trial
            failed = _find_failing_rate(tuner, trial, rates, factor, seeds, notes)
            if failed is None:
                survived = True
                break
            key = failed
        lower = _lower_rate(trial.point[key], space[key], factor)
        stepped = []
        if lower is not None and steps < STEPS_BACK:
            stepped = tuner.run_trials(trial.method, [{**trial.point, key: lower}], trial.rounds)
        if not stepped:
            notes.append(f"{_name(chosen.point, key)} may diverge on other seeds. Search among lower values")
            break
        notes.append(
            f"stepped back to {_name(stepped[0].point, key)}, which scores {stepped[0].value:.4g} instead of {trial.value:.4g}"
        )
        trial = stepped[0]
        tried.append(trial)
    others = {(repr(other.point), other.rounds): other for other in tried}
    del others[repr(chosen.point), chosen.rounds]
    return Stressed([chosen, *others.values()], survived, notes)


def _find_rates(point: Point, space: Mapping[str, Values]) -> list[str]:
    """The keys of the learning rates that the search had a choice of."""
    named = filter(RATE.search, point)
    return [key for key in named if is_number(point[key]) and point[key] > 0 and len(space[key]) > 1]


def _find_failing_rate(
    tuner: Tuner, trial: Trial, rates: Sequence[str], factor: float, seeds: Sequence[int], notes: list[str]
) -> str | None:
    """The first rate that breaks down when it is raised, if any. Adds a sentence on each that is tested to `notes`."""
    for key in rates:
        raised = {**trial.point, key: float(f"{trial.point[key] * factor:.4g}")}
        values = tuner.run_beginnings(trial.method, raised, trial.rounds, seeds, SHARE)
        ran = {seed: value for seed, value in zip(seeds, values) if value is not None}
        if not ran:
            notes.append(f"{_name(trial.point, key)} is not tested, as {_name(raised, key)} is refused")
            continue
        runs = f"short runs at {factor:g} times its value"
        lowered = {**trial.point, key: float(f"{trial.point[key] / factor:.4g}")}
        failures = sum(_has_broken_down(tuner, trial, lowered, seed, value) for seed, value in ran.items())
        if failures:
            notes.append(f"{_name(trial.point, key)} broke down in {failures} of {len(ran)} {runs}")
            return key
        notes.append(f"{_name(trial.point, key)} survived {len(ran)} {runs}")
    return None


def _has_broken_down(tuner: Tuner, trial: Trial, lowered: Point, seed: int, value: float) -> bool:
    """Whether a short run at a raised rate has diverged, or is much worse than a short run of the same seed at a lower rate.

    Early in training, seeds differ more than rates do. So results of other seeds only decide which further runs are needed.
    """
    if not math.isfinite(value):
        return True
    grows = higher_is_better(tuner.metric)

    def run_short(point: Point, seed: int) -> float:
        (found,) = tuner.run_beginnings(trial.method, point, trial.rounds, [seed], SHARE)
        return math.nan if found is None else found

    def is_much_worse_than(reference: float) -> bool:
        if grows and reference - value < NOISE:
            return False
        return broke_down(value, reference, grows)

    if not is_much_worse_than(trial.value):
        return False
    if is_much_worse_than(run_short(trial.point, seed)):
        return True
    # Far below the tuner's seed, this seed is either harder, or it collapses at the trial's own rate too.
    usual = run_short(trial.point, tuner.seeds[0])
    if not is_much_worse_than(find_breakdown_limit(usual, grows)):
        return False
    safe = run_short(lowered, seed)
    return math.isfinite(safe) and is_much_worse_than(safe)


def _lower_rate(rate: float, values: Values, factor: float) -> float | None:
    """The rate of a step back; None at the lower end of the values."""
    if isinstance(values, list):
        return max((value for value in values if is_number(value) and 0 < value < rate), default=None)
    lower = round_within(rate / factor, values)
    return lower if lower < rate else None


def _name(point: Point, key: str) -> str:
    return words({key: point[key]})[0]
