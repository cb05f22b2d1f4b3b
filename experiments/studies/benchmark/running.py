"""Tunes one entry in one scenario as `gossip-sgd tune` does, and then records its runs on the reported seeds."""

import platform
import warnings
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

import torch

from experiments.comparison.standings import read_scores
from experiments.config.options import make_config
from experiments.jobs import job
from experiments.record import records
from experiments.runners.building import build, check_parts, clock_of
from experiments.studies import find_place, run_once
from experiments.studies.benchmark import protocol
from experiments.studies.benchmark.entries import CEILING, Entry, uses_muon
from experiments.studies.benchmark.protocol import Scenario
from experiments.studies.benchmark.results import COSTS, Result
from experiments.studies.benchmark.setups import describe_setup
from experiments.tuning import ranges
from experiments.tuning.halving import Tuner, words
from experiments.tuning.search import count_rounds, find_start, normalise_point, plan_trial, search
from experiments.tuning.stress import stress_rates

Space = dict[str, ranges.Values]
Start = tuple[
    list[str], Space
]  # the entry's options at which a search begins, and what is tuned, in the order of the turns


def list_shared_options(scenario: Scenario, key: str, common: Sequence[str]) -> list[str]:
    """The options that an entry cannot choose. Of the cost, the ceiling keeps only the seconds of a step.

    Args:
        common: options that change the protocol for all entries.
    """
    options = [*scenario.options.split(), "progress=false", *common]
    if key != CEILING:
        return options
    kept = [word for word in options if not _key_of(word).startswith("cost") or _key_of(word) == "cost.work.seconds"]
    return [*kept, "cost.links.latency=0", "cost.links.nic=inf"]


def plan_starts(
    scenario: Scenario, key: str, entry: Entry, inherited: Sequence[str] | None, common: Sequence[str] = ()
) -> list[Start]:
    """The starts of an entry, for each of its optimizers or for the options `inherited` from the scenario's parent."""
    if inherited is not None:
        variant = entry.with_muon if entry.with_muon and uses_muon(inherited) else entry
        variants = [variant._replace(options=tuple(inherited))]
    else:
        variants = [entry, entry.with_muon] if entry.with_muon else [entry]
    return [start for variant in variants for start in _plan_variant(scenario, key, variant, common)]


def _plan_variant(scenario: Scenario, key: str, entry: Entry, common: Sequence[str]) -> list[Start]:
    paces = scenario.paces.get(key, "").split()
    if not uses_muon(entry.options):
        paces = [option for option in paces if not _is_muon_option(option)]
    options = merge_options([*entry.options, *scenario.restart.split(), *paces])
    space = {name: values for name, values in entry.over.items() if name not in scenario.fixed}
    if scenario.tunes_workers and key != CEILING:
        space["final_average"] = protocol.FINAL_AVERAGES
    starts = [(options, space)]
    if key in scenario.second_paces:
        starts.append((merge_options([*options, *scenario.second_paces[key].split()]), space))
    if scenario.in_equal_time and _can_take_interval([*list_shared_options(scenario, key, common), *options]):
        timed = merge_options([*options, *protocol.FIRST_INTERVAL.split()])
        timed_space = {name: values for name, values in space.items() if name != "local_steps"}
        timed_space["interval"] = protocol.INTERVALS
        starts = [(timed, timed_space), (merge_options([*timed, "overlap=1"]), timed_space)]
        starts.append((merge_options([*options, *protocol.WAITING.split()]), space))
    return [(start, {name: over[name] for name in [*scenario.first, *over] if name in over}) for start, over in starts]


def _is_muon_option(option: str) -> bool:
    return ".matrices." in option or ".kernels=" in option


def _can_take_interval(options: Sequence[str]) -> bool:
    """Whether the workers take local steps in lockstep. Under the other clocks nobody waits for a straggler."""
    chosen = make_config(options)
    return clock_of(chosen) is None and check_parts(chosen).algorithm.steps_locally


def _key_of(option: str) -> str:
    return option.partition("=")[0].lstrip("+~")


def merge_options(options: Sequence[str]) -> list[str]:
    """Each option once, with its last value. A new choice of a group drops the group's earlier options.

    >>> merge_options(["compressor=nearest", "compressor.bits=3", "overlap=1", "overlap=2", "compressor=block_sign"])
    ['compressor=block_sign', 'overlap=2']
    >>> merge_options(["+optimizer.eps=1", "optimizer.eps=2"])
    ['+optimizer.eps=2']
    """
    merged: dict[str, str] = {}
    for option in options:
        key = option.partition("=")[0].lstrip("+")
        earlier = merged.get(key, option)
        if earlier != option:
            merged = {other: word for other, word in merged.items() if not other.startswith(f"{key}.")}
        merged[key] = f"+{option}" if earlier.startswith("+") and not option.startswith("+") else option
    return list(merged.values())


def run_entry(
    scenario: Scenario, key: str, entry: Entry, inherited: Sequence[str] | None, common: Sequence[str], folder: Path
) -> Result:
    """The result of an entry. Trials and runs that are in the scenario's folder already are not repeated."""
    shared = list_shared_options(scenario, key, common)
    starts = plan_starts(scenario, key, entry, inherited, common)
    scenario = scenario._replace(
        trials=max(1, scenario.trials - scenario.prior_trials.get(key, 0)),
        # The ceiling's workers all hold the averaged model, so one evaluation is enough.
        tunes_workers=scenario.tunes_workers and key != CEILING,
    )
    tuned, trials, validation, stress = _tune(scenario, shared, starts, folder / "trials" / f"{key}.jsonl")
    options = [*shared, *tuned]

    seeds = range(scenario.first_seed, scenario.first_seed + scenario.seeds)
    place = find_place(folder / "runs", key, make_config([*options, f"seed={seeds[0]}"]))
    runs = [place / str(seed) for seed in seeds]
    for seed, run in zip(seeds, runs):
        run_once(run, partial(_record_run, [*options, f"seed={seed}"], run))
    keys = [f"eval/average/{scenario.metric}", f"eval/mean/{scenario.metric}", *COSTS]
    scores = read_scores({key: runs}, keys)[key]
    processor = f"{platform.machine()}, {torch.backends.cpu.get_cpu_capability()}"
    origin = _read_commits(runs), processor
    return Result(key, entry.name, tuned, trials, validation, scores, describe_setup(options), stress, *origin)


def _tune(
    scenario: Scenario, shared: Sequence[str], starts: Sequence[Start], memory: Path
) -> tuple[list[str], int, float, list[str]]:
    """The tuned options, the number of trials of the search, the validation metric, and the notes of the stress test."""
    memory.parent.mkdir(parents=True, exist_ok=True)
    seeds = range(protocol.FIRST_TUNING_SEED, protocol.FIRST_TUNING_SEED + scenario.tuning_seeds)
    average_tuner = Tuner(memory, f"eval/average/val_{scenario.metric}", seeds, plan_trial=plan_trial)
    tuner = average_tuner
    if scenario.tunes_workers:
        tuner = Tuner(memory, f"eval/mean/val_{scenario.metric}", seeds, plan_trial=plan_trial)

    def rank_start(start: Start) -> float:
        method, space = [*shared, *start[0]], start[1]
        point = normalise_point(method, space, find_start(method, space))
        return tuner.costs(method, count_rounds(tuple(method)), [point])[0]

    starts = starts[: scenario.trials]
    with warnings.catch_warnings(action="ignore"):  # a search tries bad values on purpose
        searched = starts if scenario.in_equal_time else [min(starts, key=rank_start)]
        others = len(starts) - len(searched)
        share = (scenario.trials - others) // len(searched)
        searches = [search(tuner, [*shared, *options], space, share, sampler="local") for options, space in searched]
        (options, space), trials = min(zip(searched, searches), key=lambda pair: tuner.rank(pair[1][0].value))
        # The stress test stops its runs early, where the benchmark evaluates only the averaged model.
        stressed = stress_rates(average_tuner, trials, space)
        chosen = stressed.trials[0]
        (validation,) = tuner.values(chosen.method, [chosen.point], chosen.rounds)
    count = sum(map(len, searches)) + others
    return merge_options([*options, *words(chosen.point)]), count, validation, list(stressed.notes)


def _record_run(options: list[str], folder: Path) -> None:
    objects: dict[str, Any] = {}
    chosen = make_config(options, objects)
    job.run(chosen, folder, setup=build(chosen, objects), overrides=options)


def _read_commits(runs: Sequence[Path]) -> list[str]:
    """The library's commits that made these runs; none if it was not installed from a clone."""
    states = [records.read(found).header.get("git") for run in runs for found in records.find(run)]
    return sorted({state["commit"][:8] + ("-dirty" if state["dirty"] else "") for state in states if state})
