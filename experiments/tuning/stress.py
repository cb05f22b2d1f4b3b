"""Stress-tests tuned learning rates with short runs at a higher rate on new seeds, and lowers a rate that breaks down.

The best rate of a few seeds often lies at the edge of stability. A short run is the beginning of a full one, with its warm-up and
its schedule, so it stays near the peak rate for as long as the full run would.

The test uses two or three seeds. It fails if a run diverges, or is much worse than a run of the same seed at a lower rate. Much
worse means twice the loss, or an accuracy that is lower by a tenth and by at least five points. A rate is lowered up to four
times. If the lower rate scores several points less than the tuned one, a full run must confirm the breakdown: early in training,
a high rate often lags behind a lower one that it overtakes later.
"""

import math
import re
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from experiments._migrations import former_searches
from experiments.tuning.halving import Point, Trial, Tuner, words
from experiments.tuning.local import broke_down, find_breakdown_limit
from experiments.tuning.ranges import Values, is_number, round_within

FACTOR = 1.3  # a rate is multiplied by this for the test, and divided by it after a failure
SHARE = 0.25  # a short run stops after this fraction of the rounds that follow the warm-up
SEEDS = 3  # short runs per rate; one fewer if several rates are tuned
STEPS_BACK = 4  # the maximum number of reductions
NOISE = 0.05  # a smaller drop in accuracy is never a breakdown, even if it is a tenth of a low accuracy
_COSTLY_ACCURACY = 0.02  # a step back that loses more than this needs a confirmed breakdown
_COSTLY_LOSS = 0.05  # the same, as a fraction of a metric that is minimized
RATE = re.compile(r"(^|[._])(lr|learning_rate)$")  # matches the key of a learning rate


class Stressed(NamedTuple):
    """The outcome of `stress_rates`.

    Attributes:
        trials: the trials of the search and of the lowered rates, with the chosen one first.
        survived: False if the chosen rates broke down too, and could not be lowered further.
        notes: a sentence on each test.
    """

    trials: list[Trial]
    survived: bool
    notes: list[str]


def stress_rates(
    tuner: Tuner,
    trials: Sequence[Trial],
    space: Mapping[str, Values],
    factor: float = FACTOR,
    *,
    confirm: bool | None = None,
) -> Stressed:
    """Lower the chosen learning rates until short runs on new seeds stay stable when any one rate is multiplied by `factor`.

    Each reduction divides a rate by `factor`, or takes the next lower value of its list. The new rate stays within `space`, and
    gets a full trial. The seeds are those after the tuner's, and the tuner stores all runs.

    Args:
        trials: from `search`, the chosen one first.
        space: as given to `search`.
        confirm: whether a costly step back needs a breakdown in a full run. By default it does, unless the search
            began without that.
    """
    chosen = trial = trials[0]
    rates = _find_rates(chosen.point, space)
    if not rates or math.isnan(chosen.value):
        return Stressed(list(trials), not rates, [])
    if confirm is None:
        confirm = not _began_without_confirming(tuner, chosen.method)
    first = max(tuner.seeds) + 1
    seeds = range(first, first + (SEEDS if len(rates) == 1 else SEEDS - 1))
    tried = list(trials)
    notes: list[str] = []
    key = rates[0]
    survived = False
    for steps in range(STEPS_BACK + 1):
        failures: dict[int, float] = {}
        if math.isnan(trial.value):
            notes.append(f"{_format_rate(trial.point, key)} diverged in its full trial")
        else:
            chosen = trial
            failed = _find_failing_rate(tuner, trial, rates, factor, seeds, notes)
            if failed is None:
                survived = True
                break
            key, failures = failed
        lower = _lower_rate(trial.point[key], space[key], factor)
        stepped = []
        if lower is not None and steps < STEPS_BACK:
            stepped = tuner.run_trials(trial.method, [{**trial.point, key: lower}], trial.rounds)
        if not stepped:
            notes.append(f"{_format_rate(chosen.point, key)} may diverge on other seeds. Search among lower values")
            break
        tried.append(stepped[0])
        if confirm and failures and _is_costly(tuner, trials[0].value, stepped[0].value):
            raised = _scale_rate(trial.point, key, factor)
            if not _breaks_down_in_full(tuner, raised, stepped[0], failures):
                notes.append(f"kept {_format_rate(trial.point, key)}, as full runs did not confirm the breakdown")
                survived = True
                break
        notes.append(
            f"stepped back to {_format_rate(stepped[0].point, key)}, "
            f"which scores {stepped[0].value:.4g} instead of {trial.value:.4g}"
        )
        trial = stepped[0]
    others = {(repr(other.point), other.rounds): other for other in tried}
    del others[repr(chosen.point), chosen.rounds]
    return Stressed([chosen, *others.values()], survived, notes)


def _began_without_confirming(tuner: Tuner, method: Sequence[str]) -> bool:
    return bool(tuner.trials.list_metrics([method], only=former_searches.predates_confirming))


def _is_costly(tuner: Tuner, tuned: float, lowered: float) -> bool:
    if tuner._maximizes():
        return tuned - lowered > _COSTLY_ACCURACY
    return lowered - tuned > _COSTLY_LOSS * abs(tuned)


def _breaks_down_in_full(tuner: Tuner, raised: Point, lowered: Trial, failures: Mapping[int, float]) -> bool:
    """Return whether a seed whose short run has failed at the raised rate ends much worse there than at the lowered one."""

    def run_full(point: Point, seed: int) -> float:
        (result,) = tuner.run_beginnings(lowered.method, point, lowered.rounds, [seed], 1.0)
        return math.nan if result is None else result

    if not all(map(math.isfinite, failures.values())):  # a short run is the beginning of the full one
        return True
    for seed in failures:
        value = run_full(raised, seed)
        if not math.isfinite(value) or _is_much_worse(value, run_full(lowered.point, seed), tuner._maximizes()):
            return True
    return False


def _is_much_worse(value: float, reference: float, maximize: bool) -> bool:
    if maximize and reference - value < NOISE:
        return False
    return broke_down(value, reference, maximize)


def _list_stress_caveats(tuned: Trial, stressed: Stressed) -> list[str]:
    """Return the reasons that a stress test of the trial `tuned` gives to doubt its choice."""
    chosen = stressed.trials[0]
    caveats = []
    changed = [key for key, value in chosen.point.items() if value != tuned.point[key]]
    if changes := [f"{key} from {tuned.point[key]:g} to {chosen.point[key]:g}" for key in changed]:
        caveats.append(
            f"the stress test lowered {' and '.join(changes)}, which scored {chosen.value:.4g} instead of {tuned.value:.4g}"
        )
    if not stressed.survived:
        caveats.append("the tuned learning rate failed the stress test, and may diverge on other seeds")
    return caveats


def _scale_rate(point: Point, key: str, factor: float) -> Point:
    return {**point, key: float(f"{point[key] * factor:.4g}")}


def _find_rates(point: Point, space: Mapping[str, Values]) -> list[str]:
    """Return the keys of the positive learning rates for which the search space has more than one value."""
    named = filter(RATE.search, point)
    return [key for key in named if is_number(point[key]) and point[key] > 0 and len(space[key]) > 1]


def _find_failing_rate(
    tuner: Tuner, trial: Trial, rates: Sequence[str], factor: float, seeds: Sequence[int], notes: list[str]
) -> tuple[str, dict[int, float]] | None:
    """Return the key of the first rate that breaks down when raised, with the results of its failed seeds, or None.

    Append a note on each tested rate to `notes`.
    """
    for key in rates:
        raised = _scale_rate(trial.point, key, factor)
        values = tuner.run_beginnings(trial.method, raised, trial.rounds, seeds, SHARE)
        ran = {seed: value for seed, value in zip(seeds, values) if value is not None}
        if not ran:
            notes.append(f"{_format_rate(trial.point, key)} is not tested, as {_format_rate(raised, key)} is invalid")
            continue
        runs = f"short runs at {factor:g} times its value"
        lowered = {**trial.point, key: float(f"{trial.point[key] / factor:.4g}")}
        failures = {seed: value for seed, value in ran.items() if _has_broken_down(tuner, trial, lowered, seed, value)}
        if failures:
            notes.append(f"{_format_rate(trial.point, key)} broke down in {len(failures)} of {len(ran)} {runs}")
            return key, failures
        notes.append(f"{_format_rate(trial.point, key)} survived {len(ran)} {runs}")
    return None


def _has_broken_down(tuner: Tuner, trial: Trial, lowered: Point, seed: int, value: float) -> bool:
    """Return whether a short run at a raised rate diverged, or is much worse than the same seed at a lower rate.

    Early in training, seeds differ more than rates do. So results of other seeds only decide which further runs are needed.
    """
    if not math.isfinite(value):
        return True
    maximize = tuner._maximizes()

    def run_short(point: Point, seed: int) -> float:
        (result,) = tuner.run_beginnings(trial.method, point, trial.rounds, [seed], SHARE)
        return math.nan if result is None else result

    def is_much_worse_than(reference: float) -> bool:
        return _is_much_worse(value, reference, maximize)

    if not is_much_worse_than(trial.value):
        return False
    if is_much_worse_than(run_short(trial.point, seed)):
        return True
    # If this seed is far worse than the tuner's seed, it is either harder, or it collapses at the tuned rate too.
    usual = run_short(trial.point, tuner.seeds[0])
    if not is_much_worse_than(find_breakdown_limit(usual, maximize)):
        return False
    safe = run_short(lowered, seed)
    return math.isfinite(safe) and is_much_worse_than(safe)


def _lower_rate(rate: float, values: Values, factor: float) -> float | None:
    """Return the next lower rate to try, or None at the lower end of the list or range."""
    if isinstance(values, list):
        return max((value for value in values if is_number(value) and 0 < value < rate), default=None)
    lower = round_within(rate / factor, values)
    return lower if lower < rate else None


def _format_rate(point: Point, key: str) -> str:
    return words({key: point[key]})[0]
