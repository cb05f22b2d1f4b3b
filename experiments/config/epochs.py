"""Converts lengths in epochs or tokens to rounds and steps, and decides which of several length options applies."""

import math
from collections.abc import Mapping, Sequence
from typing import Any

from experiments._overrides import read_key
from experiments.data.lengths import convert_to_steps, round_up_steps
from experiments.data.protocols import Task
from experiments.run_config import RunConfig
from experiments.runners.interval import has_simulated_interval, plan_intervals

# Maps an option in epochs or tokens to the option that it sets. If two set the same option, the second wins.
REPLACES = {"local_epochs": "local_steps", "epochs": "rounds", "evaluate_every_epochs": "evaluate_every"}
REPLACES |= {"tokens": "rounds", "evaluate_every_tokens": "evaluate_every"}
# Groups of options that set the same length. All but the last of each group may be null.
ALTERNATIVES = (
    ("local_epochs", "local_steps"),
    ("tokens", "epochs", "rounds"),
    ("evaluate_every_tokens", "evaluate_every_epochs", "evaluate_every"),
    ("warmup_tokens", "warmup_steps", "warmup_epochs"),
)


def find_overruled(given: Sequence[str]) -> list[str]:
    """Return the length options that are ignored, because a later override sets the same length in another unit.

    >>> find_overruled(["study=choco_cifar10", "rounds=2"]), find_overruled(["rounds=2", "epochs=1", "tokens=null"])
    (['tokens', 'epochs', 'budget'], ['tokens', 'budget'])
    >>> find_overruled(["warmup_steps=100", "warmup_epochs=1", "budget=simulated:5"])
    ['warmup_tokens', 'warmup_steps']
    """
    position = {read_key(override.lstrip("-")): k for k, override in enumerate(given) if not override.endswith("=null")}
    last = {
        name: max(position.get(alternative, -1) for alternative in group)
        for group in ALTERNATIVES
        for name in group[:-1]
    }
    # A budget overrules no other length, because those determine the warm-up's fraction of the run.
    last["budget"] = last["epochs"]
    return [name for name in last if last[name] > position.get(name, -1)]


def check_lengths(config: Mapping[str, Any]) -> None:
    """Raise ValueError unless all lengths in epochs or tokens are positive and finite. Warm-up options may also be 0."""
    for name in REPLACES:
        if config[name] is not None and not 0 < config[name] < math.inf:
            unit = "tokens of all workers" if "tokens" in name else "passes over the data"
            raise ValueError(f"{name} must be a finite number > 0, got {config[name]:g}. It counts {unit}.")
    for name in ("warmup_tokens", "warmup_steps", "warmup_epochs", "warmup_from"):
        if config[name] is not None and not 0 <= config[name] < math.inf:
            raise ValueError(f"{name} must be a finite number >= 0, got {config[name]:g}")


def convert_lengths(config: RunConfig, task: Task, objects: Mapping[str, Any] | None = None) -> dict[str, int]:
    """Convert a resolved config's options in epochs or tokens to `local_steps`, `rounds` and `evaluate_every`.

    The progress of a resumed run is counted with the batches and workers that it had at the time. Idle workers use no data, so
    they lengthen a run. `objects` holds the components that have already been built, by name.
    """
    from experiments.runners.activity import find_pace  # here, as these import torch, which --help does not need
    from experiments.runners.data_progress import read_progress
    from gossip.accumulation import batches_per_step

    options: Mapping[str, Any] = config
    requested = {name: options[name] for name in REPLACES if options[name] is not None}
    converted: dict[str, int] = {}
    pace = None
    for name, length in requested.items():
        unit = 1 if name == "local_epochs" else converted.get("local_steps", config["local_steps"])
        current_config: RunConfig = {**config, "local_steps": unit}
        if REPLACES[name] == "rounds" and (progress := read_progress(current_config, task)):
            length -= progress.surplus.get("epoch" if name == "epochs" else name, 0)
        steps = convert_to_steps(task, name, length)
        if name != "local_epochs":
            pace = pace or find_pace(current_config, task, objects)
            steps = pace.stretch(steps)
        if name != "local_epochs" and has_simulated_interval(config):
            converted[REPLACES[name]] = plan_intervals(config, batches_per_step(task), nominal=True).count_rounds(steps)
        else:
            converted[REPLACES[name]] = round_up_steps(steps / unit)
    return converted
