"""Gives a resumed run those options of the optimizer that its checkpoint holds, unless the user has set them.

The checkpoint's values apply in any case, because they are loaded with the optimizer's state. The config must name them, or the
record would describe another run. An option that the user has set stays as it is, and `resuming` refuses it if it differs.
"""

import logging
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from omegaconf import DictConfig, OmegaConf, flag_override

from experiments._migrations.upgrade import upgrade_config
from experiments._overrides import read_path
from experiments.record.files import printable
from experiments.record.provenance.conf_files import _list_choices
from experiments.record.provenance.config_diff import _find_choice
from experiments.record.provenance.settings import decode, flatten_config, format_override
from gossip.utils.once import warn_once

log = logging.getLogger(__name__)
_DEFAULT_CHOICES = {"optimizer": "sgd", "scheduler": "constant"}
_WARMUP = {"warmup_epochs": 0.0, "warmup_steps": None, "warmup_tokens": None}  # one length in three units
_DEFAULTS = _WARMUP | {
    "warmup_from": None,
    "cosine_floor": 0.0,
    "decay_norms": True,
    "decay_biases": True,
    "decay_also": None,
}
OPTIMIZER_KEYS = {*_DEFAULT_CHOICES, *_DEFAULTS}  # the top-level keys that cannot change on resuming
_RUN_LENGTH = "${gossip.steps:}"


def keep_options(config: DictConfig, stored: Mapping[str, Any], overrides: Sequence[str], has_record: bool) -> None:
    """Write the `stored` options of the optimizer into an unresolved config, except those that the user has set.

    The user has set an option if an override names it, or if its value is neither the default nor from a built-in recipe.
    """
    stored = decode(upgrade_config(stored))
    given = {read_path(override).removeprefix("algorithm.") for override in overrides}
    if not given.isdisjoint(_WARMUP):
        given.update(_WARMUP)
    has_recipe_file = any(read_path(each) == "recipe" and each.endswith((".yaml", ".yml")) for each in overrides)
    has_preset = not has_recipe_file and any(config.get(group) in _list_choices(group) for group in ("recipe", "study"))
    options = before = _flatten(config)
    candidates = {
        key: stored[key]
        for key, default in _DEFAULTS.items()
        if key in stored and key in options and key not in given and (has_preset or options[key] == default)
    }
    kept: dict[str, Any] = {}
    with flag_override(config, ["readonly", "struct"], [False, False]):
        for group in _DEFAULT_CHOICES:
            choice, values = _keep_choice(config, group, stored.get(group), given, has_preset)
            kept |= choice
            candidates |= values
        options = _flatten(config)
        for key, value in candidates.items():
            if key in (stored.get("fitted") or {}) or not _is_plain(key, value):  # a budget would scale it again
                continue
            if options.get(key) == _RUN_LENGTH and (config.get("budget") or (has_record and _spans_run(value, stored))):
                continue  # the schedule follows the new length, and is refused if that differs
            if value != OmegaConf.select(config, key, throw_on_resolution_failure=False):
                OmegaConf.update(config, key, value, merge=False)
                kept[key] = value
    # Another choice may have the same options, apart from switches that are off.
    if kept and any(value != before.get(key, False) for key, value in _flatten(config).items()):
        text = " ".join(format_override(key, value) for key, value in kept.items())
        warn_once(log, printable(f"resume={config.resume} keeps the checkpoint's {text}.", 4000))


def with_saved_numbers(built: Mapping[str, Any], saved: Mapping[str, Any]) -> dict[str, Any]:
    """Return a header's `built_optimizer` with the numbers that the state of an optimizer and its scheduler has instead.

    >>> with_saved_numbers({"lr": 0.5, "momentum": 0.9}, {"group": {"lr": 0.1, "momentum": 0.9, "dampening": 0}})
    {'lr': 0.1, 'momentum': 0.9}
    """

    def replace_numbers(node: Mapping[str, Any], values: Mapping[str, Any]) -> dict[str, Any]:
        numbers = {key: value for key, value in values.items() if key in node and isinstance(value, int | float)}
        return dict(node) | {key: value for key, value in numbers.items() if value != node[key]}

    group, scheduler = saved.get("group") or {}, saved.get("scheduler") or {}
    group = group | {"foreach": None, "capturable": None}  # `LocalOptimizer` sets these
    if not group.get("weight_decay"):  # it is also 0 if the run applies it itself, to exempt some parameters
        group = group | {"weight_decay": None}
    if scheduler:  # it changes the rate, and a cyclic one also the momentum
        group = group | {"lr": group.get("initial_lr"), "momentum": None}
    node = replace_numbers(built, group)
    if "scheduler" in built:
        node["scheduler"] = replace_numbers(built["scheduler"], scheduler)
    return node


def _keep_choice(
    config: DictConfig, group: str, stored: Any, given: set[str], has_preset: bool
) -> tuple[dict[str, str], dict[str, Any]]:
    """Select the stored choice of a group if the user has made none. Return that change, and the stored options to keep."""
    options: Any = OmegaConf.to_container(config, resolve=False)
    choice, file = _identify(group, options.get(group))
    stored_choice, stored_file = _identify(group, stored)
    defaults = flatten_config(file, f"{group}.")
    named = given - {group}
    users_options = {
        key: value
        for key, value in flatten_config(options.get(group) or {}, f"{group}.").items()
        if _is_named(key, named) or not (has_preset or value == defaults.get(key))
    }
    values = flatten_config(stored or {}, f"{group}.")
    values = {key: value for key, value in values.items() if key not in users_options and not _is_named(key, named)}
    if choice == stored_choice:
        return {}, values
    if (
        group in given
        or not (has_preset or choice == _DEFAULT_CHOICES[group])
        or stored_choice not in _list_choices(group)
    ):
        return {}, {}
    config[group] = stored_file or None  # the built-in file, so that a checkpoint never names the code to run
    for key, value in users_options.items():
        OmegaConf.update(config, key, value)
    return {group: stored_choice}, values


def _spans_run(steps: Any, stored: Mapping[str, Any]) -> bool:
    """Return whether a schedule of this many steps may have taken its length from the stored run."""
    return bool(stored.get("interval")) or steps == stored.get("rounds", 0) * stored.get("local_steps", 1)


def _flatten(config: DictConfig) -> dict[str, Any]:
    options: Any = OmegaConf.to_container(config, resolve=False)
    return flatten_config(options)


def _identify(group: str, node: Any) -> tuple[str, dict[str, Any]]:
    """Return the name of the choice that a group's node comes from, and the content of that file if it is built in."""
    if not node:
        return "constant", {}
    name, content = _find_choice(group, node, None)
    return name or str(node.get("_target_")), {key: value for key, value in content.items() if key != "defaults"}


def _is_named(key: str, given: Collection[str]) -> bool:
    return any(key == path or key.startswith(f"{path}.") for path in given)


def _is_plain(key: str, value: Any) -> bool:
    """Return whether a stored option is mere data, and neither names code nor would be evaluated as an interpolation."""
    return "._" not in key and "_target_" not in str(value) and "${" not in str(value)
