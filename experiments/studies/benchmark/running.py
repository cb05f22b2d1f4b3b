"""Tunes one entry in one scenario as `gossip-sgd tune` does, and then records its runs on the reported seeds."""

import hashlib
import json
import warnings
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from experiments.comparison.standings import read_scores
from experiments.config import own_files
from experiments.config.options import make_config
from experiments.jobs import job
from experiments.runners.building import build, check_parts, clock_of
from experiments.studies import run_once
from experiments.studies.benchmark import protocol
from experiments.studies.benchmark.protocol import Entry, Scenario
from experiments.studies.benchmark.results import COSTS, Result
from experiments.tuning import ranges
from experiments.tuning.halving import Trial, Tuner, words
from experiments.tuning.search import plan_trial, search

Space = dict[str, ranges.Values]


def plan_search(
    scenario: Scenario, entry: Entry, inherited: Sequence[str], common: Sequence[str] = ()
) -> tuple[list[str], Space]:
    """The entry's options at which its search begins, and what is tuned, in the order of the turns.

    Args:
        inherited: the entry's tuned options in the scenario's parent, or its own if there is none.
        common: options that change the protocol for all entries.
    """
    options, space = merge_options([*inherited, *scenario.restart.split()]), dict(entry.over)
    if scenario.in_equal_time and _can_take_interval([*scenario.options.split(), *common, *options]):
        options = merge_options([*options, *protocol.FIRST_INTERVAL.split()])
        space["interval"] = protocol.INTERVALS
        space.pop("local_steps", None)
    return options, {key: space[key] for key in [*scenario.first, *space] if key in space}


def _can_take_interval(options: Sequence[str]) -> bool:
    """Whether the workers take local steps in lockstep. Under the other clocks nobody waits for a straggler."""
    chosen = make_config(options)
    return clock_of(chosen) is None and check_parts(chosen).algorithm.steps_locally


def merge_options(options: Sequence[str]) -> list[str]:
    """Each option once, with its last value. A new choice of a group drops the group's earlier options.

    >>> merge_options(["compressor=nearest", "compressor.bits=3", "overlap=1", "overlap=2", "compressor=block_sign"])
    ['compressor=block_sign', 'overlap=2']
    """
    merged: dict[str, str] = {}
    for option in options:
        key = option.partition("=")[0]
        if merged.get(key, option) != option:
            merged = {other: word for other, word in merged.items() if not other.startswith(f"{key}.")}
        merged[key] = option
    return list(merged.values())


def run_entry(
    scenario: Scenario, key: str, entry: Entry, inherited: Sequence[str], common: Sequence[str], folder: Path
) -> Result:
    """The result of an entry. Trials and runs that are in the scenario's folder already are not repeated."""
    shared = [*scenario.options.split(), "progress=false", *common]
    start, space = plan_search(scenario, entry, inherited, common)
    trials = _tune(scenario, [*shared, *start], space, folder / "trials" / f"{key}.jsonl")
    tuned = merge_options([*start, *words(trials[0].point)])
    options = [*shared, *tuned]

    identity = json.dumps([options, own_files.register_choices(options), make_config(options)["code"]])
    place = folder / "runs" / f"{key}-{hashlib.blake2b(identity.encode(), digest_size=4).hexdigest()}"
    seeds = range(protocol.FIRST_REPORTED_SEED, protocol.FIRST_REPORTED_SEED + scenario.seeds)
    for seed in seeds:
        run_once(place / str(seed), partial(_record_run, [*options, f"seed={seed}"], place / str(seed)))
    keys = [f"eval/average/{scenario.metric}", f"eval/mean/{scenario.metric}", *COSTS]
    scores = read_scores({key: [place / str(seed) for seed in seeds]}, keys)[key]
    return Result(key, entry.name, tuned, len(trials), trials[0].value, scores)


def _tune(scenario: Scenario, method: Sequence[str], space: Space, memory: Path) -> list[Trial]:
    memory.parent.mkdir(parents=True, exist_ok=True)
    seeds = range(protocol.FIRST_TUNING_SEED, protocol.FIRST_TUNING_SEED + scenario.tuning_seeds)
    tuner = Tuner(memory, f"eval/average/val_{scenario.metric}", seeds, plan_trial=plan_trial)
    with warnings.catch_warnings(action="ignore"):  # a search tries bad values on purpose
        return search(tuner, method, space, scenario.trials, sampler="local")


def _record_run(options: list[str], folder: Path) -> None:
    chosen = make_config(options)
    job.run(chosen, folder, setup=build(chosen), overrides=options)
