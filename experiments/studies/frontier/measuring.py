"""Tunes one entry on one split of the data, and then runs it with other seeds on each network."""

import contextlib
import itertools
import json
import math
import warnings
from collections.abc import Iterator, Sequence
from functools import cache, lru_cache
from pathlib import Path
from typing import Any

from hydra.errors import InstantiationException

import gossip
from experiments.config.options import make_config
from experiments.jobs import job
from experiments.record import records
from experiments.record.identity import compute_identity
from experiments.record.settings import dump, flatten_config
from experiments.run_config import RunConfig
from experiments.runners.building import Setup, build, clock_of, task_of
from experiments.runners.trainer import train
from experiments.studies import remembered, run_once, search_best_first
from experiments.studies.frontier.entries import SKEWED_SEEDS, Benchmark, Entry, benchmark_of, seeds_of
from experiments.studies.frontier.scores import FinalValues, Score
from experiments.tuning.halving import words

TUNING_SEED = 1000
RATE = "optimizer.lr"
MOVES = (1, 0.5)  # powers of 2 by which a trial changes one option of the best point
DIVERGED = -1e3  # the value of such a trial; finite, so that those with smaller options still count as better
Point = dict[str, float]


def options_of(entry: Entry, split: str, common: Sequence[str]) -> list[str]:
    """The options of `gossip-sgd train` for an entry, before it is tuned."""
    benchmark = benchmark_of(split)
    return [f"study={benchmark.study}", "progress=false", *benchmark.splits[split], *common, *entry.options]


def start_of(entry: Entry, options: Sequence[str]) -> Point:
    """The values from which an entry is tuned: those of its config."""
    values, keys = flatten_config(make_config(options)), dict.fromkeys((RATE, *entry.tuned))
    for key in keys:
        if isinstance(value := values.get(key), bool) or not isinstance(value, int | float) or not value > 0:
            raise ValueError(
                f"{key} is {value}, and is to be tuned. Tuning multiplies a positive number. Add {key}=0.5, say."
            )
    return {key: values[key] for key in keys}


def score(key: str, entry: Entry, split: str, common: Sequence[str], folder: Path) -> Score:
    """The result of an entry on a split. Trials and runs that are in the folder already are not repeated."""
    benchmark, options = benchmark_of(split), options_of(entry, split, common)
    resolved = make_config(options)
    # They spare counting the samples again.
    lengths = {key: resolved[key] for key in ("local_steps", "rounds", "evaluate_every")}
    digest = compute_identity(resolved, seeds=False, size=4)

    memory = folder / "trials" / f"{key}-{split}-{digest}.jsonl"
    point = start_of(entry, options)
    if not entry.fixed:
        point = _tune(benchmark, options, point, lengths, memory)
    tuned, runs = [*options, *words(point)], {}
    for network, cost in benchmark.networks.items():
        place = folder / split / network / "-".join([key, digest, *(f"{value:g}" for value in point.values())])
        # In lockstep the network changes only the seconds, so on the further networks one seed is enough to time it.
        timed = bool(runs) and clock_of(resolved) is None
        runs[network] = [
            _run(benchmark, [*tuned, *cost], place / str(seed), seed=seed, **lengths)
            for seed in seeds_of(split)[: 1 if timed else None]
        ]
        if timed:
            seconds = runs[network][0].seconds
            runs[network] = [run._replace(seconds=seconds) for run in next(iter(runs.values()))]
    return Score(entry.name, split, point, runs)


def _tune(benchmark: Benchmark, options: list[str], start: Point, lengths: dict[str, Any], memory: Path) -> Point:
    """The values that do best on the validation samples, in the benchmark's number of full-length trials."""
    lengths = lengths | {"evaluate_every": lengths["rounds"]}

    def point_at(powers: Point) -> Point:
        return {key: float(f"{start[key] * 2**power:.3g}") for key, power in powers.items()}

    @cache
    def build_at(powers: str) -> tuple[RunConfig, Setup] | None:
        try:
            chosen = make_config([*options, *words(point_at(json.loads(powers)))], seed=TUNING_SEED, **lengths)
            return chosen, _build(chosen)
        except (ValueError, InstantiationException):  # a value that the method refuses costs no trial
            return None

    def neighbours(powers: Point) -> Iterator[Point]:
        moved = (
            powers | {key: powers[key] + sign * move} for move, key, sign in itertools.product(MOVES, powers, (-1, 1))
        )
        return (each for each in moved if build_at(dump(each)))

    def validate(powers: Point) -> float:
        rows: list[dict[str, Any]] = []
        if built := build_at(dump(powers)):
            with contextlib.suppress(gossip.NotFinite):
                train(*built, rows.append)
        finished = rows and rows[-1]["round"] == lengths["rounds"] and math.isfinite(rows[-1]["eval/average/val_loss"])
        return benchmark.sign * rows[-1][f"eval/average/val_{benchmark.metric}"] if finished else DIVERGED

    def value(powers: Point) -> float:
        # Of equal results the smaller values count as better, which leads away from divergence.
        return remembered(memory, dump(point_at(powers)), lambda: validate(powers)) - 1e-9 * sum(powers.values())

    with warnings.catch_warnings(action="ignore"):  # a search tries bad values on purpose
        return point_at(search_best_first(value, [dict.fromkeys(start, 0.0)], neighbours, benchmark.trials))


def _build(chosen: RunConfig) -> Setup:
    keys = "task", "n", "validation", "worker_tests", "seed"
    return build(chosen, {"task": _task(dump({key: chosen[key] for key in keys}))})


@lru_cache(1 + len(SKEWED_SEEDS))
def _task(text: str) -> Any:
    """Runs with one seed share their task, since reading the data would take a quarter of their time."""
    return task_of(json.loads(text))


def _run(benchmark: Benchmark, options: list[str], folder: Path, **changes: Any) -> FinalValues:
    chosen = make_config(options, **changes)
    setup = _build(chosen)
    run_once(folder, lambda: job.run(chosen, folder, setup=setup, overrides=options))
    record = records.read(folder)
    if record.status["status"] != "done":
        return FinalValues(math.nan, math.nan, math.nan, math.nan)
    last, batches = record.rows[-1], chosen["rounds"] * chosen["local_steps"] * chosen["accumulate"]
    bits = last["bits"] / batches / len(setup.task.initial())
    unit = 100 if benchmark.metric == "accuracy" else 1
    average, workers = (unit * last[f"eval/{of}/{benchmark.metric}"] for of in ("average", "mean"))
    return FinalValues(average, workers, bits, last["simulated"])
