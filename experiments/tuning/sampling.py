"""Points that learn from those before, by Optuna's tree-structured Parzen estimator: for many options, of which few matter.

Successive halving then goes on with the best third, as it does with points that are spread evenly (Falkner et al. 2018, BOHB,
arXiv 1807.01774). The trials' file holds all values, and the same values lead to the same points: so a search goes on from it.
"""

import warnings
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from experiments.tuning import ranges

BATCH = 4  # trials that run at once


def check() -> None:
    """Raise ValueError where Optuna is not installed."""
    try:
        import optuna  # pyrefly: ignore
    except ImportError:
        raise ValueError(
            "sampler=optuna, and Optuna is not installed. It is an extra. pip install '.[tune]' in the clone"
        ) from None
    optuna.logging.set_verbosity(optuna.logging.WARNING)


def points(
    given: Mapping[str, Any],
    trials: int,
    cost: Callable[[Sequence[Mapping[str, Any]]], Sequence[float]],
    *,
    former: bool = False,
) -> list[dict[str, Any]]:
    """So many points, a third of them spread evenly; `cost` measures a few at once, lower is better, infinity for a failure.

    `former` is passed to `ranges.points`.
    """
    import optuna  # pyrefly: ignore

    kinds = {key: _distribution(values) for key, values in given.items()}
    with warnings.catch_warnings(action="ignore", category=optuna.exceptions.ExperimentalWarning):  # in Optuna 4
        sampler = optuna.samplers.TPESampler(seed=0, multivariate=True, constant_liar=True, n_startup_trials=0)
    study, found = optuna.create_study(sampler=sampler), list[dict[str, Any]]()
    spread = ranges.points(given, max(2, trials // 3), former=former)
    for point in spread[:: max(1, 3 * len(spread) // trials)]:  # of many combinations some
        study.enqueue_trial({key: _place(values, point[key]) for key, values in given.items()})
    while len(found) < trials:
        asked = [study.ask(kinds) for _ in range(min(BATCH, trials - len(found)))]
        chosen = [{key: _value(values, trial.params[key]) for key, values in given.items()} for trial in asked]
        for trial, value in zip(asked, cost(chosen)):
            study.tell(trial, min(value, 1e300))
        found += chosen
    return [point for k, point in enumerate(found) if point not in found[:k]]


def _distribution(values: Any) -> Any:
    from optuna.distributions import CategoricalDistribution, FloatDistribution  # pyrefly: ignore

    if isinstance(values, list):
        return CategoricalDistribution(range(len(values)))  # their places: a value may be a list
    low, high, logarithmic = values
    return FloatDistribution(low, high, log=logarithmic)


def _place(values: Any, value: Any) -> Any:
    return values.index(value) if isinstance(values, list) else min(max(value, values[0]), values[1])


def _value(values: Any, place: Any) -> Any:
    return values[place] if isinstance(values, list) else ranges.round_within(place, values)
