"""The search for one method's best options, for `gossip-sgd tune` and for studies."""

import math
from collections.abc import Mapping, Sequence
from functools import lru_cache, partial

from hydra.errors import HydraException
from omegaconf import OmegaConf
from omegaconf.errors import OmegaConfBaseException

from experiments._migrations import former_points
from experiments.config.options import compose_cached, make_config
from experiments.config.sweeps.swept_options import has_option
from experiments.config.validation.schema import GROUPS
from experiments.runners.building import check_parts
from experiments.tuning import ranges, sampling
from experiments.tuning.halving import Point, Trial, Tuner, lengths, words
from experiments.tuning.local import choose_with_margin, search_locally
from experiments.tuning.ranges import Values, is_number
from experiments.tuning.search_plan import Plan, spread_points
from gossip import Budget

SAMPLERS = ("even", "optuna", "local")
BAD_OPTIONS = (ValueError, HydraException, OmegaConfBaseException)
# The groups whose options have no effect on how many rounds make an epoch.
SAME_LENGTH = ("optimizer", "algorithm", "compressor", "topology", "weights", "schedule")


def search(
    tuner: Tuner,
    method: Sequence[str],
    space: Mapping[str, Values],
    trials: int,
    sampler: str = "even",
    halving: bool = True,
) -> list[Trial]:
    """Tune a method, and return all its trials with the chosen one first. Raise ValueError if every point is invalid.

    Args:
        method: options of `gossip-sgd train`.
        space: the tuned options with their values, from `ranges.read`.
        trials: how many points are tried, unless `space` has only lists and the sampler is "even".
        sampler: one of `SAMPLERS`. The trials of "local" always have full length.
        halving: whether only the best points reach the full length.
    """
    plan = _plan_search(tuner, method, space, trials, sampler, halving)
    rounds = plan.rounds
    normalise = partial(normalise_point, method, space)
    if sampler == "local":
        results: list[Trial] = []

        def cost(point: Point) -> float | None:
            ran = tuner.run_trials(method, [point], rounds)
            results.extend(ran)
            return tuner.rank(ran[0].value) if ran else None

        search_locally(space, find_start(method, space), trials, cost, normalise)
        results.sort(key=lambda trial: tuner.rank(trial.value))
        if results:
            chosen = choose_with_margin(results, space, tuner._maximizes())
            results.sort(key=lambda trial: trial is not chosen)
    else:
        distinct = plan.points
        if distinct is None:
            former = former_points.are_clustered(_read_stored(tuner, method, space), space, trials)
            shortest = lengths(trials, rounds)[0] if halving else rounds
            points = sampling.points(
                space, trials, lambda new: tuner.costs(method, shortest, [*map(normalise, new)]), former=former
            )
            distinct = _normalise_all(method, space, points)
        if halving:
            results = tuner(method, distinct, rounds, trials if sampler == "optuna" else 0)
        else:
            results = tuner.run_trials(method, distinct, rounds)
    if not results:
        raise ValueError(list(tuner.refusals.values())[-1])
    return results


def _plan_search(
    tuner: Tuner, method: Sequence[str], space: Mapping[str, Values], trials: int, sampler: str, halving: bool
) -> Plan:
    """Return what `search` will do with the same arguments."""
    for cached_function in (_read_length, _is_integer_option):  # files may have changed since the last search
        cached_function.cache_clear()
    rounds = count_rounds(tuple(method))
    if space and sampler != "even":
        return Plan(space, None, trials, rounds, halving and sampler != "local")
    if _keeps_stored_points(tuner, method, space, trials, sampler):
        points = ranges.points(space, trials, former=True)
    else:
        points = spread_points(space, trials)
    distinct = _normalise_all(method, space, points)
    return Plan(space, distinct, len(distinct), rounds, halving)


def _keeps_stored_points(
    tuner: Tuner, method: Sequence[str], space: Mapping[str, Values], trials: int, sampler: str
) -> str:
    """Return the release before which a search began if it continues with the points of that time, and else ""."""
    return former_points.find_release(_read_stored(tuner, method, space), space, trials, sampler)


def _read_stored(tuner: Tuner, method: Sequence[str], space: Mapping[str, Values]) -> former_points.Stored:
    return former_points.Stored(
        tuner.trials.list_options(), lambda point: [*method, *words(normalise_point(method, space, point))]
    )


def _normalise_all(method: Sequence[str], space: Mapping[str, Values], points: Sequence[Point]) -> list[Point]:
    """Return the distinct results of `normalise_point`."""
    normal = (normalise_point(method, space, point) for point in points)
    return list({repr(point): point for point in normal}.values())


def plan_trial(method: Sequence[str], point: Point, rounds: int) -> tuple[tuple[str, ...], int | None]:
    """Return the options and the rounds of a trial at the rung `rounds`, for `Tuner`.

    Every point runs the same fraction of its full length. So a point with more local steps or accumulation gets no more
    computation than `budget`, `epochs` or `tokens` allow.
    """
    options = (*method, *words(point))
    method_rounds, budget = _read_length(tuple(method))
    if budget is not None:
        if rounds == method_rounds:
            return options, None
        return (*options, f"budget={Budget.parse(budget).scaled(rounds / method_rounds)}"), None
    length_options = {key: value for key, value in point.items() if key.partition(".")[0] not in SAME_LENGTH}
    try:
        point_rounds = count_rounds((*method, *words(length_options)))
    except BAD_OPTIONS:  # the trial reports it
        return options, rounds
    return options, max(1, round(point_rounds * rounds / method_rounds))


def count_rounds(options: tuple[str, ...]) -> int:
    """Return the number of rounds of a full run with these options."""
    return _read_length(options)[0]


@lru_cache(256)
def _read_length(options: tuple[str, ...]) -> tuple[int, str | None]:
    """Return the rounds of a run, and the budget from which they follow, if it has one."""
    config = make_config(options)
    return config["rounds"], config.get("budget")


def find_start(method: Sequence[str], space: Mapping[str, Values]) -> dict[str, object]:
    """Return the starting point of a local search: the method's current values, or the nearest ones in `space`."""
    chosen = compose_cached(tuple(method), hydra=True).hydra.runtime.choices
    start: dict[str, object] = {}
    for key, values in space.items():
        if _is_group(key):
            current = chosen.get(key)
        else:
            current = OmegaConf.select(compose_cached(tuple(method)), key, default=None)
        if isinstance(values, list):
            if is_number(current) and all(map(is_number, values)):
                distances = [abs(value - current) for value in values]
                start[key] = values[distances.index(min(distances))]
            else:
                start[key] = next((value for value in values if value == current), values[0])
        elif is_number(current):
            start[key] = min(max(float(current), values[0]), values[1])
        else:
            start[key] = ranges.value_at(values, 0.5)
    return start


def normalise_point(method: Sequence[str], space: Mapping[str, Values], point: Point) -> dict[str, object]:
    """Round a point's integer options, and drop the options that its choices of config files do not have.

    So `compressor.bits` can be tuned beside `compressor`, although signs have no bits.
    """
    choices = words({key: value for key, value in point.items() if _is_group(key)})
    options = (*method, *choices)
    normal = dict(point)
    for key, value in point.items():
        values = space[key]
        if _belongs_to_another_choice(method, space, options, key):
            del normal[key]
        elif isinstance(values, tuple) and _is_integer_option(options, key, math.floor(values[0]) + 0.5):
            normal[key] = ranges.round_to_whole(value, values)
    return normal


def _belongs_to_another_choice(
    method: Sequence[str], space: Mapping[str, Values], options: Sequence[str], key: str
) -> bool:
    """Return whether a dotted key is missing with these options, but exists in another tuned choice of its group.

    This is False for a misspelt key, so that the trial reports it.
    """
    group, dot, _ = key.partition(".")
    if not dot or group not in space:
        return False
    try:
        others = ([*method, *words({group: choice})] for choice in space[group])
        return not has_option(key, options) and any(has_option(key, other) for other in others)
    except BAD_OPTIONS:  # the trial reports it
        return False


@lru_cache(256)
def _is_integer_option(options: tuple[str, ...], key: str, fraction: float) -> bool:
    """Return whether an option holds an integer and rejects a fraction: True for `local_steps`, False for `optimizer.lr=1`."""
    try:
        if type(OmegaConf.select(compose_cached(options), key, default=None)) is not int:
            return False
    except BAD_OPTIONS:  # the trial reports it
        return False
    try:
        check_parts(make_config([*options, *words({key: fraction})]))
    except BAD_OPTIONS:
        return True
    return False


def _is_group(key: str) -> bool:
    return key in GROUPS or "/" in key
