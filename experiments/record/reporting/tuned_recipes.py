"""What the built-in recipes were tuned for, and how a config departs from that.

A recipe's learning rate and γ were tuned for the method, optimizer and compressor of its file, on `digits` with the default
model, for 16 workers on the ring and the torus (`experiments.studies.tune`). A recipe that sets no rate was never tuned.
"""

from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

from experiments.record.names import graph_name
from experiments.record.provenance.conf_files import _list_choices, _load_file, list_overridden_groups
from experiments.record.provenance.effective import class_of, drop_unused_parts
from experiments.record.provenance.settings import flatten_config, format_override
from experiments.record.reporting.description import name_task

RATE = "optimizer.lr"
GAMMA = "algorithm.gamma"
_OTHER_TASKS = {"demuon": "fashion"}


class Untuned(NamedTuple):
    """The values that a run inherits from its recipe although they were not tuned for it.

    Attributes:
        values: config key → value.
        tuned_for: what they were tuned for and the run lacks. It is empty if the recipe was never tuned.
    """

    values: dict[str, float]
    tuned_for: list[str]


def has_tuned_rate(config: Mapping[str, Any]) -> bool:
    """Return whether a run has the learning rate of a built-in recipe, and everything that this rate was tuned for."""
    if config.get("recipe") not in _list_choices("recipe"):
        return False
    return _is_inherited(config, RATE) and RATE not in find_untuned(config).values


def find_untuned(config: Mapping[str, Any], given: Collection[str] = ()) -> Untuned:
    """Compare a resolved config with its recipe. `given` are the keys that the user has set."""
    if config.get("recipe") not in _list_choices("recipe"):
        return Untuned({}, [])
    recipe = flatten_config(_load_file("recipe", config["recipe"]))
    if RATE not in recipe:
        rate = flatten_config(config).get(RATE, 0)
        is_default = any(_load_file("optimizer", name)["lr"] == rate for name in _list_choices("optimizer"))
        return Untuned({RATE: rate} if is_default and RATE not in given else {}, [])
    used = drop_unused_parts(config)
    changes = {RATE: _list_changes(used)}
    if recipe.get(GAMMA, 1) < 1:  # γ = 1 is never too small, and a run checks that it is not too large
        changes[GAMMA] = changes[RATE] + _list_graph_changes(used)
    keys = [key for key in changes if changes[key] and key not in given and _is_inherited(config, key)]
    return Untuned({key: recipe[key] for key in keys}, changes[keys[-1]] if keys else [])


def _is_inherited(config: Mapping[str, Any], key: str) -> bool:
    recipe = flatten_config(_load_file("recipe", config["recipe"]))
    return key in recipe and flatten_config(config).get(key) == recipe[key]


def _get_choice(recipe: str, group: str) -> str:
    return list_overridden_groups(recipe).get(group) or _load_file("", "train")["defaults"][group]


def _load_part(recipe: str, group: str) -> dict[str, Any]:
    """Return the flat options that a recipe gives to a config group."""
    file = {key: value for key, value in _load_file(group, _get_choice(recipe, group)).items() if key != "defaults"}
    return flatten_config(file) | flatten_config(_load_file("recipe", recipe).get(group, {}))


def _list_changes(used: Mapping[str, Any]) -> list[str]:
    """Return the recipe's task, method, optimizer and compressor as overrides, as far as the run has others."""
    recipe = used["recipe"]
    changes = []
    task = _OTHER_TASKS.get(recipe, "digits")
    if not isinstance(used.get("task"), Mapping) or name_task(used["task"]) != task:
        changes.append(f"task={task}")
    elif (class_of(used["task"].get("model")) or used["task"].get("model")) != "mlp":
        changes.append("task.model=mlp")
    options = flatten_config(used)
    for group in ("algorithm", "optimizer", "compressor"):
        tuned = _load_part(recipe, group)
        if options.get(f"{group}._target_") != tuned["_target_"]:
            changes.append(f"{group}={_get_choice(recipe, group)}")
        elif group == "optimizer" and options.get("optimizer.momentum", 0) != tuned.get("momentum", 0):
            changes.append(f"optimizer.momentum={tuned.get('momentum', 0)}")
        elif group == "compressor":
            changed = [key for key, value in tuned.items() if options.get(f"compressor.{key}") != value]
            changes += [format_override(f"compressor.{key}", tuned[key]) for key in changed]
    return changes


def _list_graph_changes(used: Mapping[str, Any]) -> list[str]:
    has_default_weights = used.get("weights") == used.get("topology") or class_of(used.get("weights")) == "metropolis"
    if used.get("n") == 16 and graph_name(used) in ("ring", "torus") and has_default_weights:
        return []
    return ["a static ring or torus of 16 workers with Metropolis weights"]
