"""Successive halving: all points train a little, the best third goes on (Jamieson and Talwalkar 2016, arXiv 1502.07943)."""

import contextlib
import itertools
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from hydra.errors import HydraException, InstantiationException
from omegaconf.errors import OmegaConfBaseException

import gossip
from experiments.config.command_line import format_error
from experiments.config.options import compose_cached, make_config
from experiments.config.resolving import resolve_nominal
from experiments.data.lengths import count_warmup_steps
from experiments.record.divergence import Divergence
from experiments.record.keys import get_metric, higher_is_better
from experiments.record.settings import format_override
from experiments.run_config import RunConfig
from experiments.runners.building import Setup, build
from experiments.runners.interval import count_steps
from experiments.runners.trainer import train
from experiments.tuning.trials import TrialKey, Trials, make_key

THIRD = 3
LEAST = 5  # rounds of the shortest trial
NEVER = 10**9  # rounds between evaluations, so that only the end of a trial is evaluated
Point = Mapping[str, Any]  # the values of the tuned options


class RefusedOptions(ValueError):
    """The options of a trial describe no run."""


@dataclass(frozen=True)
class Trial:
    """A point of a method that ran for so many rounds.

    Attributes:
        method: its options.
        point: the values that are tuned.
        rounds: of its rung. A point with other local steps, say, runs the same share of its own length.
        value: of the metric, mean over the seeds; NaN if a run diverged.
    """

    method: tuple[str, ...]
    point: Point
    rounds: int
    value: float


class _Stopped(Exception):
    """Ends a run of which only the beginning is wanted."""


def measured(
    options: Sequence[str], rounds: int | None, seeds: Iterable[int], metric: str, share: float = 1.0
) -> float:
    """The metric at the end of a run, mean over the seeds; NaN if a run diverged. ValueError names options that are wrong.

    With `rounds=None` the options set the length. With a `share` below 1, the run keeps its schedule, and stops after its
    warm-up and this share of the other rounds.
    """
    length = _choose_length(rounds)
    found = []
    for seed in seeds:
        try:
            objects: dict[str, Any] = {}  # so that the task is loaded once
            chosen = make_config(options, objects, seed=seed, **length)
            setup = build(chosen, objects)._replace(tests_workers=not metric.startswith("eval/average/"))
            last = _train_to_end(chosen, setup) if share >= 1 else _train_beginning(chosen, setup, share)
        except gossip.NotFinite:
            return math.nan
        except (ValueError, InstantiationException) as error:  # as text, which also another process can send
            raise RefusedOptions(f"{' '.join(options)}: {format_error(error)}") from None
        if last is None:
            return math.nan
        found.append(get_metric(last, metric))
    return sum(found) / len(found)


def _choose_length(rounds: int | None) -> dict[str, int]:
    return {"evaluate_every": NEVER} if rounds is None else {"rounds": rounds, "evaluate_every": rounds}


def identify_trial(options: Sequence[str], rounds: int | None, seeds: Sequence[int], *measure: Any) -> TrialKey:
    """The key of the trial with these arguments of `run_trial`."""
    arguments, configs = (options, rounds, seeds, *measure), []
    try:
        unresolved = compose_cached(tuple(options))
        for seed in seeds:
            changes = {"seed": seed, **_choose_length(rounds)}
            unresolved.update(changes)
            configs.append(resolve_nominal(unresolved, [*options, *changes]))
    except (ValueError, OSError, HydraException, OmegaConfBaseException):  # the trial reports it
        return make_key(arguments, [], arguments)
    # A budget stretches the schedule if `rounds` is given, even at its default.
    has_rounds = rounds is not None or any(option.lstrip("+").startswith("rounds=") for option in options)
    return make_key(arguments, configs, [*measure, has_rounds])


def _train_to_end(config: RunConfig, setup: Setup) -> dict[str, float] | None:
    """The last evaluation; None if the run has diverged before."""
    evaluations: list[dict[str, float]] = []
    train(config, setup, evaluations.append)
    return evaluations[-1] if evaluations[-1]["round"] == config["rounds"] else None


def _train_beginning(config: RunConfig, setup: Setup, share: float) -> dict[str, float] | None:
    """The evaluation after the warm-up and a share of the other rounds; None if the run has diverged."""
    warm_up = min(1.0, count_warmup_steps(config, setup.task) / max(1, count_steps(config)))
    stop = max(1, math.ceil(config["rounds"] * (warm_up + share * (1 - warm_up))))
    find_divergence, last = Divergence(), list[dict[str, float]]()

    def watch(entry: dict[str, Any]) -> None:
        if "event" not in entry and find_divergence(entry) is None and entry["round"] >= stop:
            last.append(entry)
            raise _Stopped

    stopping = config.copy()
    stopping["evaluate_every"] = stop
    with contextlib.suppress(_Stopped):
        train(stopping, setup, watch)
    return last[0] if last else None


def run_trial(
    options: Sequence[str], rounds: int | None, seeds: Iterable[int], metric: str, share: float = 1.0
) -> float | str:
    """`measured`, or the reason why these options are refused: one such point does not end a search."""
    try:
        return measured(options, rounds, seeds, metric, share)
    except RefusedOptions as error:
        return str(error)


def plan_plain_trial(method: Sequence[str], point: Point, rounds: int) -> tuple[tuple[str, ...], int | None]:
    """The options and the rounds of a trial whose point has no effect on its length."""
    return (*method, *words(point)), rounds


def lengths(points: int, rounds: int) -> list[int]:
    """The rounds of the trials, the shortest first: a third of the points goes on to three times as many.

    >>> lengths(points=18, rounds=300), lengths(points=18, rounds=20)
    ([33, 100, 300], [7, 20])
    """
    rungs = min(int(math.log(max(1.0, rounds / LEAST), THIRD)), int(math.log(points, THIRD)))
    return [max(1, round(rounds / THIRD**rung)) for rung in reversed(range(rungs + 1))]


class Tuner:
    """Trials of one or more methods, each kept in a file, so that a search that was interrupted goes on.

    Args:
        memory: the file, a line of JSON for each trial.
        metric: what is tuned for.
        seeds: of the trials; no reported run should use them.
        run: calls `run_trial` for many lists of arguments, in several processes or one after the other.
        plan_trial: gives the options and rounds of a trial from its method, its point and the rounds of its rung.

    Attributes:
        refusals: why trials did not run, by their options.
        trials: those in the file.
    """

    def __init__(
        self,
        memory: Path,
        metric: str = "eval/average/accuracy",
        seeds: Sequence[int] = (1000,),
        run: Callable[[list[tuple]], Iterable[float | str]] = lambda jobs: itertools.starmap(run_trial, jobs),
        plan_trial: Callable[[Sequence[str], Point, int], tuple[tuple[str, ...], int | None]] = plan_plain_trial,
    ) -> None:
        self.memory, self.metric, self.seeds = memory, metric, tuple(seeds)
        self.run, self.plan_trial = run, plan_trial
        self.trials = Trials(memory)
        self.known: dict[str, float] = self.trials.known
        self.refusals: dict[tuple[str, ...], str] = {}

    def __call__(self, method: Sequence[str], points: Sequence[Point], rounds: int, count: int = 0) -> list[Trial]:
        """Tune a method within `rounds`: all trials, the best of the longest first, with the `lengths` of `count` points."""
        tried: list[Trial] = []
        alive = list(points)
        rungs = lengths(count or len(alive), rounds)
        for length in rungs:
            trials = self.run_trials(method, alive, length)
            tried = trials + tried
            promoted = [trial.point for trial in trials[: math.ceil(len(trials) / THIRD)]]
            # A short trial may be refused where a long one is not, as if one round exceeds its part of the budget.
            alive = promoted + [point for point in alive if all(point != trial.point for trial in trials)]
        return tried

    def run_trials(self, method: Sequence[str], points: Sequence[Point], rounds: int) -> list[Trial]:
        """The trials of these points at one length, the best first, without those that are refused."""
        outcomes = zip(points, self._run_missing(method, points, rounds))
        trials = [Trial(tuple(method), point, rounds, found) for point, found in outcomes if found is not None]
        return sorted(trials, key=lambda trial: self.rank(trial.value))

    def rank(self, value: float) -> float:
        """Lower is better; runs that diverged come last."""
        if math.isnan(value):
            return math.inf
        return -value if higher_is_better(self.metric) else value

    def costs(self, method: Sequence[str], rounds: int, points: Sequence[Point]) -> list[float]:
        """The rank of each point after so many rounds."""
        return [self.rank(value) for value in self.values(method, points, rounds)]

    def values(self, method: Sequence[str], points: Sequence[Point], rounds: int) -> list[float]:
        """The metric of each point after so many rounds; NaN if it diverged or is refused."""
        return [math.nan if found is None else found for found in self._run_missing(method, points, rounds)]

    def run_beginnings(
        self, method: Sequence[str], point: Point, rounds: int, seeds: Sequence[int], share: float
    ) -> list[float | None]:
        """For each seed, the metric of a trial that is stopped early (see `measured`); None if it is refused."""
        planned = self.plan_trial(method, point, rounds)
        return self._run_jobs([(*planned, (seed,), self.metric, share) for seed in seeds])

    def _run_missing(self, method: Sequence[str], points: Sequence[Point], rounds: int) -> list[float | None]:
        """The metric of each point, from the file where it is known; None if the point is refused."""
        jobs = [(*self.plan_trial(method, point, rounds), self.seeds, self.metric) for point in points]
        return self._run_jobs(jobs)

    def _run_jobs(self, jobs: Sequence[tuple]) -> list[float | None]:
        """The result of `run_trial` for each list of arguments, from the file where it is known; None if it is refused."""
        keys = [identify_trial(*job) for job in jobs]
        missing = {key.identity: key for key in keys if key not in self.trials}
        results = self.run([tuple(key.arguments) for key in missing.values()])
        for result, key in zip(results, missing.values()):  # in this order the bar comes to its end
            if isinstance(result, str):
                self.refusals[key.arguments[0]] = result
            else:
                self.trials.add(key, result)
                self.refusals.pop(key.arguments[0], None)
        return [self.trials.get(key) for key in keys]


def words(point: Point) -> list[str]:
    """The options of a point, as on the command line.

    >>> words({"optimizer.lr": 0.1, "overlap": True})
    ['optimizer.lr=0.1', 'overlap=true']
    """
    return [format_override(key, value) for key, value in point.items()]
