"""Fits a config to its budget: the rounds that it buys, and a learning-rate schedule that keeps its shape.

The record has the derived `rounds` and `warmup_steps`, and lists such keys in `fitted`. Seeds whose lengths differ still count
as repetitions.
"""

import copy
import json
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, cast

from omegaconf import DictConfig, OmegaConf, flag_override

from experiments.config import optional_compressor, resuming
from experiments.config.former_defaults import DEFAULT_ROUNDS
from experiments.config.helper_keys import resolve_without_helpers
from experiments.data.lengths import convert_to_steps, count_warmup_steps, round_up_steps, steps_per_epoch
from experiments.data.protocols import Task
from experiments.record import records
from experiments.record.effective import class_of
from experiments.record.metrics import all_reduce_bits
from experiments.record.settings import FREE_ON_RESUME, find_differences, flatten_config
from experiments.record.spending import ROUND_COST
from experiments.run_config import RunConfig
from experiments.runners import trainer
from experiments.runners.activity import find_pace
from experiments.runners.asynchronous import EventRun
from experiments.runners.building import build
from experiments.runners.interval import count_steps
from gossip.run.budget import AnyRun, Budget, fit_budget
from gossip.run.support import check_support

# Keys that follow the length of a run, and do not change what a round without gradients costs.
_OF_LEARNING_RATE = {"rounds", "warmup_steps", "scheduler", "optimizer", "outer", "evaluate_every", "checkpoint_every"}


def fit_to_budget(
    config: DictConfig,
    task: Task,
    objects: Mapping[str, Any],
    given: Sequence[str] = (),
    folder: Path | None = None,
    stretches: bool = False,
) -> RunConfig:
    """The resolved config with the most rounds that its budget pays for.

    Its key `fitted` has a formula for each key that follows from these rounds.

    Args:
        config: with `epochs` or `tokens` converted into rounds. This length only says which share of the run the warm-up has.
        objects: parts that exist already, as for `build`.
        given: the overrides, or their keys. If nobody has given a length, the warm-up and the stages are not stretched.
        folder: of a sweep's job. If it holds the run already, that keeps its length.
        stretches: whether a new run is stretched even without a length, as in a sweep that 0.4.0 has begun.
    """
    has_length = config.rounds != DEFAULT_ROUNDS or config.epochs is not None or config.tokens is not None
    has_length = has_length or any(word.lstrip("+").partition("=")[0] == "rounds" for word in given)
    former = _read_former_config(config, folder)
    was_stretched = any(str(formula).endswith(" of the run") for formula in (former.get("fitted") or {}).values())
    lengths = _Lengths(config, task, stretches=has_length or was_stretched or (stretches and not former))
    budget = Budget.parse(config.budget)
    _refuse_real_time(lengths.nominal, budget)
    formulas = lengths.find_formulas()
    rounds, round_cost = _find_former_fit(lengths, budget, former)
    if rounds is None:
        follows_length = any(_OF_LEARNING_RATE.isdisjoint(key.split(".")) for key in formulas)
        average = lengths.nominal["final_average"]
        rounds, round_cost = fit_budget(
            budget,
            lambda rounds: _start_run(lengths.resolve(rounds), {**objects, "task": task}),
            depends_on_length=follows_length or bool(lengths.nominal["faults"]),
            rates_follow_length=formulas.keys() != {"rounds"},
            guess=lengths.nominal["rounds"],
            final_bits=partial(all_reduce_bits, task.initial()[None]) if average is True else lambda workers: 0.0,
            final_average=task.initial() if average == "timed" else None,
        )
    if round_cost is not None:
        formulas[ROUND_COST] = str(round_cost)
    return {**lengths.resolve(rounds), "budget": str(budget), "fitted": formulas}


class _Lengths:
    """A config at any length.

    Attributes:
        nominal: resolved, at the length that it has without a budget.
        shares: the keys that are stretched with the run, and their shares of its local steps.
    """

    def __init__(self, config: DictConfig, task: Task, stretches: bool) -> None:
        self._config = copy.deepcopy(config)
        self.nominal = resolve_without_helpers(config)
        self._unresolved = flatten_config(cast("dict[str, Any]", OmegaConf.to_container(config)))
        self.shares: dict[str, float | list[float]] = {}
        short, long = flatten_config(self.resolve(1)), flatten_config(self.resolve(1000))
        self._interpolated = [key for key in long if repr(long[key]) != repr(short.get(key))]
        if stretches:
            self.shares = self._find_shares(task)

    def _find_shares(self, task: Task) -> dict[str, float | list[float]]:
        config, scheduler = self.nominal, self.nominal["scheduler"] or {}
        total: float = count_steps(config)
        stretch = find_pace(config, task).stretch
        for name in ("epochs", "tokens"):
            if (length := config[name]) is not None:
                total = stretch(convert_to_steps(task, name, length))  # not rounded up to whole rounds

        steps: dict[str, float | list[float]] = {}
        if warmup := count_warmup_steps(config, task, stretch):
            steps["warmup_steps"] = warmup
        steps |= {f"scheduler.{name}": scheduler[name] for name in ("T_max", "step_size") if name in scheduler}
        if any(milestone >= 1 for milestone in scheduler.get("milestones", ())):  # else they are shares already
            in_epochs = class_of(scheduler) == "multistep" and scheduler.get("unit", "epochs") == "epochs"
            unit = stretch(steps_per_epoch(task, "scheduler.milestones")) if in_epochs else 1
            steps["scheduler.milestones"] = [milestone * unit for milestone in scheduler["milestones"]]

        # What the config derives from ${rounds} follows by itself.
        derived = set(self._interpolated)
        if config["warmup_tokens"] is not None:  # it takes the place of warmup_steps
            derived.discard("warmup_steps")
        steps = {key: value for key, value in steps.items() if key not in derived}
        if steps and not total:
            raise ValueError(
                f"rounds=0 with budget={config['budget']}. The warm-up and the stages of the scheduler keep their shares of "
                "these rounds. Give rounds=300, say."
            )
        return {
            key: [each / total for each in value] if isinstance(value, list) else value / total
            for key, value in steps.items()
        }

    def resolve(self, rounds: int) -> RunConfig:
        """The resolved config of a run of so many rounds."""
        config, steps = self._config, count_steps({**self.nominal, "rounds": rounds})
        with flag_override(config, ["readonly", "struct"], [False, False]):
            config.update(rounds=rounds, epochs=None, tokens=None)
            for key, share in self.shares.items():
                if isinstance(share, list):
                    OmegaConf.update(config, key, [round_up_steps(each, steps) for each in share])
                else:
                    OmegaConf.update(config, key, round_up_steps(share, steps))
            if "warmup_steps" in self.shares:
                config.warmup_tokens = None
            if "scheduler.milestones" in self.shares and class_of(self.nominal["scheduler"]) == "multistep":
                config.scheduler.unit = "steps"
        return resolve_without_helpers(config)

    def find_formulas(self) -> dict[str, str]:
        """For each key that changes with the length, a text that does not. Records are compared by these texts."""
        formulas = {}
        for key in self._interpolated:  # without the "$" of an interpolation, so that it stays text
            formulas[key] = json.dumps(self._unresolved.get(key, "a copy")).strip('"').replace("$", "")
        for key, share in self.shares.items():
            shares = share if isinstance(share, list) else [share]
            formulas[key] = f"{', '.join(f'{each:.6g}' for each in shares)} of the run"
        return formulas | {"rounds": "by the budget"}


def _refuse_real_time(config: RunConfig, budget: Budget) -> None:
    """Refuse runs whose cost depends on how fast their processes are."""
    faults = config["faults"] or []
    events = faults.get("events", [faults]) if isinstance(faults, Mapping) else faults
    is_timed = any(class_of(event) == "Kill" and event.get("seconds") is not None for event in events)
    settings = {
        "budget": f"budget={budget}",
        "live": "clock=live" if class_of(config["clock"]) == "live" else None,
        "timed_death": "a death at seconds of real time" if is_timed else None,
    }
    check_support("command", settings)


def _read_former_config(config: DictConfig, folder: Path | None) -> Mapping[str, Any]:
    """The config of the run that this one continues, in its own folder or by `resume`; empty if there is none."""
    if folder is not None and (folder / records.METRICS).exists():
        record = records.read(folder)
        if record.status["status"] in records.RESULTS or any(folder.glob("*.pt")):  # else it starts anew
            return record.config
    source = resuming.find_source_folder(cast("RunConfig", {"resume": config.resume}))
    if source is None or config.resume_average or not (source / records.METRICS).exists():
        return {}
    return records.read(source).config


def _find_former_fit(
    lengths: _Lengths, budget: Budget, former: Mapping[str, Any]
) -> tuple[int | None, float | str | None]:
    """The rounds of the former run and the cost of its dearest one, if it had the same budget and settings."""
    if former.get("budget") != str(budget):
        return None, None
    config = lengths.resolve(former["rounds"])
    changed = {key for key in find_differences(former, config) if FREE_ON_RESUME.isdisjoint(key.split("."))} - {"code"}
    if config["algorithm"].get("gamma") == "auto":
        changed.discard("algorithm.gamma")
    if changed:
        return None, None
    return former["rounds"], (former.get("fitted") or {}).get(ROUND_COST)


def _start_run(config: RunConfig, objects: Mapping[str, Any]) -> AnyRun:
    """The run of a config with all its workers in this process, at its start or at the checkpoint that it resumes."""
    config = optional_compressor.drop_if_refused({**config, "device": "cpu", "compile": False}, objects)
    config = resuming.keep_former_defaults(config, ())
    setup = build(config, objects)
    table = None
    if (folder := resuming.find_source_folder(config)) is not None:
        if config["algorithm"].get("gamma") == "auto":  # the checkpoint has the number
            config["algorithm"] = config["algorithm"] | {"gamma": cast("Any", setup.algorithm).gamma}
        table = trainer.read_checkpoint({**config, "resume": str(folder)}, setup.algorithm, setup.schedule)
    run = trainer.start_run(config, setup, resumed=table)
    if table is not None:
        run.restore(table)
    return run.events if isinstance(run, EventRun) else run
