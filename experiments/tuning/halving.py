"""Successive halving: all points train a little, the best third goes on (Jamieson and Talwalkar 2016, arXiv 1502.07943)."""

import contextlib
import itertools
import json
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from hydra.errors import HydraException, InstantiationException
from omegaconf import OmegaConf

import gossip
from experiments.config import own_code, own_files
from experiments.config.command_line import message
from experiments.config.options import config, kept
from experiments.record.keys import higher_is_better, value
from experiments.record.settings import word
from experiments.runners.building import build
from experiments.runners.trainer import train

THIRD = 3
LEAST = 5  # rounds of the shortest trial


@dataclass(frozen=True)
class Trial:
    """A point of a method that ran for so many rounds.

    Attributes:
        method: its options.
        point: the values that are tuned.
        rounds: it ran.
        value: of the metric, mean over the seeds; NaN if a run diverged.
    """

    method: tuple[str, ...]
    point: Mapping[str, Any]
    rounds: int
    value: float


def measured(options: Sequence[str], rounds: int, seeds: Iterable[int], metric: str) -> float:
    """The metric after so many rounds, mean over the seeds; NaN if a run diverged. ValueError names options that are wrong."""
    total, count = 0.0, 0
    for seed in seeds:
        rows: list[dict[str, float]] = []
        try:
            chosen = config(options, rounds=rounds, seed=seed, evaluate_every=rounds)
            train(chosen, build(chosen), rows.append)
        except gossip.NotFinite:
            return math.nan
        except (ValueError, InstantiationException) as error:  # as text, which also another process can send
            raise ValueError(f"{' '.join(options)}: {message(error)}") from None
        total, count = total + (value(rows[-1], metric) if rows[-1]["round"] == rounds else math.nan), count + 1
    return total / count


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
        run: calls `measured` for many lists of arguments, in several processes or one after the other.
    """

    def __init__(
        self,
        memory: Path,
        metric: str = "eval/average/accuracy",
        seeds: Sequence[int] = (1000,),
        run: Callable[[list[tuple]], Iterable[float]] = lambda jobs: itertools.starmap(measured, jobs),
    ) -> None:
        self.memory, self.metric, self.seeds, self.run = memory, metric, tuple(seeds), run
        self.known: dict[str, float] = {}
        if memory.exists():
            for line in memory.read_text(encoding="utf-8").splitlines():
                with contextlib.suppress(ValueError, TypeError):  # a line that was cut when the search was ended
                    self.known.update([json.loads(line)])

    def __call__(
        self, method: Sequence[str], points: Sequence[Mapping[str, Any]], rounds: int, count: int = 0
    ) -> list[Trial]:
        """Tune a method within `rounds`: all trials, the best of the longest first, with the `lengths` of `count` points."""
        tried: list[Trial] = []
        alive = list(points)
        for length in lengths(count or len(alive), rounds):
            trials = [Trial(tuple(method), p, length, v) for p, v in zip(alive, self.values(method, alive, length))]
            trials.sort(key=lambda t: self.rank(t.value))
            tried = trials + tried
            alive = [trial.point for trial in trials[: math.ceil(len(trials) / THIRD)]]
        return tried

    def rank(self, value: float) -> float:
        """Lower is better; runs that diverged come last."""
        return math.inf if math.isnan(value) else -value if higher_is_better(self.metric) else value

    def costs(self, method: Sequence[str], rounds: int, points: Sequence[Mapping[str, Any]]) -> list[float]:
        """The rank of each point after so many rounds."""
        return [self.rank(value) for value in self.values(method, points, rounds)]

    def values(self, method: Sequence[str], points: Sequence[Mapping[str, Any]], rounds: int) -> list[float]:
        """The metric of each point after so many rounds, from the file where it is known."""
        jobs = [((*method, *words(point)), rounds, self.seeds, self.metric) for point in points]
        digests = own_files.register(method) + _code_version(method)  # trials of other code do not count
        names = [json.dumps(job + digests) for job in jobs]
        missing = {name: job for name, job in zip(names, jobs) if name not in self.known}
        results = self.run(list(missing.values()))
        for result, name in zip(results, missing):  # in this order the bar comes to its end
            self.known[name] = result
            with self.memory.open("a", encoding="utf-8") as file:
                file.write(json.dumps([name, result]) + "\n")
        return [self.known[name] for name in names]


def _code_version(method: Sequence[str]) -> tuple[str, ...]:
    """The version of the user's code that these options name, if they name any."""
    try:
        unresolved: Any = OmegaConf.to_container(kept(tuple(method)))
    except (ValueError, HydraException):  # the first trial reports it
        return ()
    version = unresolved["code"] or own_code.version(unresolved)
    return (version,) if version else ()


def words(point: Mapping[str, Any]) -> list[str]:
    """The options of a point, as on the command line.

    >>> words({"optimizer.lr": 0.1, "overlap": True})
    ['optimizer.lr=0.1', 'overlap=true']
    """
    return [word(key, value) for key, value in point.items()]
