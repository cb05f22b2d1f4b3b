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
from experiments.record.provenance.identity import compute_identity
from experiments.record.provenance.settings import dump, flatten_config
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
DIVERGED = -1e3  # the score of a diverged trial; finite, so that ties still favour smaller hyperparameters
Point = dict[str, float]


def options_of(entry: Entry, split: str, common: Sequence[str]) -> list[str]:
    """Return the arguments of `gossip-sgd train` for an entry on a data split, before tuning."""
    benchmark = benchmark_of(split)
    return [f"study={benchmark.study}", "progress=false", *benchmark.splits[split], *common, *entry.options]


def start_of(entry: Entry, options: Sequence[str]) -> Point:
    """Return the initial values of an entry's tuned hyperparameters, read from its config."""
    values = flatten_config(make_config(options))
    keys = dict.fromkeys((RATE, *entry.tuned))
    for key in keys:
        value = values.get(key)
        if isinstance(value, bool) or not isinstance(value, int | float) or not value > 0:
            raise ValueError(
                f"Tuning {key} needs a positive number to start from, got {value}. Add {key}=0.5, for example."
            )
    return {key: values[key] for key in keys}


def score(key: str, entry: Entry, split: str, common: Sequence[str], folder: Path) -> Score:
    """Tune and run an entry on a data split, and return its score. Trials and runs already in `folder` are reused."""
    benchmark = benchmark_of(split)
    options = options_of(entry, split, common)
    resolved = make_config(options)
    # Passing the resolved lengths to later configs avoids counting the samples again.
    lengths = {key: resolved[key] for key in ("local_steps", "rounds", "evaluate_every")}
    digest = compute_identity(resolved, seeds=False, size=4)

    trials_file = folder / "trials" / f"{key}-{split}-{digest}.jsonl"
    point = start_of(entry, options)
    if not entry.fixed:
        point = _tune(benchmark, options, point, lengths, trials_file)
    tuned = [*options, *words(point)]
    runs = {}
    for network, cost in benchmark.networks.items():
        run_folder = folder / split / network / "-".join([key, digest, *(f"{value:g}" for value in point.values())])
        # With synchronous rounds the network affects only the time, so one seed is enough after the first network.
        timing_only = bool(runs) and clock_of(resolved) is None
        seeds = seeds_of(split)
        if timing_only:
            seeds = seeds[:1]
        runs[network] = [
            _run(benchmark, [*tuned, *cost], run_folder / str(seed), seed=seed, **lengths) for seed in seeds
        ]
        if timing_only:
            seconds = runs[network][0].seconds
            runs[network] = [run._replace(seconds=seconds) for run in next(iter(runs.values()))]
    return Score(entry.name, split, point, runs)


def _tune(benchmark: Benchmark, options: list[str], start: Point, lengths: dict[str, Any], memory: Path) -> Point:
    """Return the hyperparameters with the best validation score in `benchmark.trials` full-length trials."""
    lengths = lengths | {"evaluate_every": lengths["rounds"]}

    def point_at(powers: Point) -> Point:
        return {key: float(f"{start[key] * 2**power:.3g}") for key, power in powers.items()}

    @cache
    def build_at(powers: str) -> tuple[RunConfig, Setup] | None:
        try:
            config = make_config([*options, *words(point_at(json.loads(powers)))], seed=TUNING_SEED, **lengths)
            return config, _build(config)
        except ValueError, InstantiationException:  # a value that the method rejects does not use up a trial
            return None

    def neighbours(powers: Point) -> Iterator[Point]:
        moved = (
            powers | {key: powers[key] + sign * move} for move, key, sign in itertools.product(MOVES, powers, (-1, 1))
        )
        return (candidate for candidate in moved if build_at(dump(candidate)))

    def validate(powers: Point) -> float:
        rows: list[dict[str, Any]] = []
        if built := build_at(dump(powers)):
            with contextlib.suppress(gossip.NotFinite):
                train(*built, rows.append)
        finished = rows and rows[-1]["round"] == lengths["rounds"] and math.isfinite(rows[-1]["eval/average/val_loss"])
        if not finished:
            return DIVERGED
        return benchmark.sign * rows[-1][f"eval/average/val_{benchmark.metric}"]

    def value(powers: Point) -> float:
        # Ties go to the smaller values, which leads the search away from divergence.
        return remembered(memory, dump(point_at(powers)), lambda: validate(powers)) - 1e-9 * sum(powers.values())

    with warnings.catch_warnings(action="ignore"):  # a search tries bad values on purpose
        return point_at(search_best_first(value, [dict.fromkeys(start, 0.0)], neighbours, benchmark.trials))


def _build(config: RunConfig) -> Setup:
    keys = "task", "n", "validation", "worker_tests", "seed"
    return build(config, {"task": _cached_task(dump({key: config[key] for key in keys}))})


@lru_cache(1 + len(SKEWED_SEEDS))
def _cached_task(config_json: str) -> Any:
    """Build a task once for all runs with the same seed, since reading the data would take a quarter of each run's time."""
    return task_of(json.loads(config_json))


def _run(benchmark: Benchmark, options: list[str], folder: Path, **changes: Any) -> FinalValues:
    config = make_config(options, **changes)
    setup = _build(config)
    run_once(folder, lambda: job.run(config, folder, setup=setup, overrides=options))
    record = records.read(folder)
    if record.status["status"] != "done":
        return FinalValues(math.nan, math.nan, math.nan, math.nan)
    last = record.rows[-1]
    batches = config["rounds"] * config["local_steps"] * config["accumulate"]
    bits = last["bits"] / batches / len(setup.task.initial())
    scale = 100 if benchmark.metric == "accuracy" else 1
    average = scale * last[f"eval/average/{benchmark.metric}"]
    workers = scale * last[f"eval/mean/{benchmark.metric}"]
    return FinalValues(average, workers, bits, last["simulated"])
