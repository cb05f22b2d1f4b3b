"""Gives a resumed run the stored values of the options that the user has left out.

An option that the user has set stays as it is, and so does one whose stored value names code or is a masked credential. The
resume is then refused if it differs.
"""

import copy
import logging
import re
from collections.abc import Mapping, Sequence
from typing import Any, cast

from omegaconf import DictConfig, OmegaConf, flag_override

from experiments._migrations.upgrade import _resolve_references, upgrade_config
from experiments._overrides import read_path
from experiments.config import own_files
from experiments.config.epochs import ALTERNATIVES
from experiments.config.stored_code import find_stored_code
from experiments.config.validation.schema import NESTED_GROUPS
from experiments.record.files import printable
from experiments.record.provenance import credentials
from experiments.record.provenance.conf_files import _get_kind, _list_choices, _load_file
from experiments.record.provenance.config_diff import _EMPTY_CHOICES, _find_choice
from experiments.record.provenance.effective import class_of
from experiments.record.provenance.identity import _with_indexed_lists
from experiments.record.provenance.roles import CHECKED_ON_RESUME, FIXED_ON_RESUME, is_free_on_resume
from experiments.record.provenance.settings import decode, flatten_config, format_override
from experiments.record.provenance.user_code import PYTHON_FILE
from experiments.run_config import GROUPS, RunConfig
from gossip.utils.once import warn_once

log = logging.getLogger(__name__)
_PRESETS = ("recipe", "study")
_GROUPS = {group.replace("/", "."): group for group in (*GROUPS, *NESTED_GROUPS) if group not in (*_PRESETS, "launch")}
_FOLLOWS = {"compressor": "algorithm", "clock": "algorithm", "partition": "task"}  # its default depends on that choice
_RUN_LENGTH = "${gossip.steps:}"
_CODE_DIGEST = re.compile(r"v[0-9a-f]{12}")
_ABSENT: Any = object()


def keep_options(
    config: DictConfig,
    stored: Mapping[str, Any],
    overrides: Sequence[str],
    has_record: bool,
    choices: Mapping[str, str],
) -> None:
    """Write the `stored` options into an unresolved config, except those that the user has set.

    The user has set an option if an override names it, or if its value is neither the default nor from the stored run's
    built-in recipe or study. The override `GROUP.*` sets all options of a group. `choices` are the stored run's files.
    """
    options: Any = OmegaConf.to_container(config, resolve=False)
    keeper = _Keeper(options, decode(upgrade_config(stored, choices)), overrides, has_record, choices)
    defaults = _load_file("", "train")
    with flag_override(config, ["readonly", "struct"], [False, False]):
        for key, value in options.items():
            if key in CHECKED_ON_RESUME | FIXED_ON_RESUME and key in keeper.stored:
                kept = keeper.keep(key, value, defaults.get(key), keeper.stored[key])
                if kept != value:
                    config[key] = kept
    # Another choice may have the same options, apart from switches that are off.
    before, after = flatten_config(options), flatten_config(cast("Any", OmegaConf.to_container(config, resolve=False)))
    if keeper.kept and any(value != before.get(key, False) for key, value in after.items()):
        text = " ".join(format_override(key, value) for key, value in keeper.kept.items())
        warn_once(log, printable(f"resume={config.resume} keeps the checkpoint's {text}.", 4000))


class _Keeper:
    """Merges the stored options into those of an unresolved config. `kept` has the overrides that would do the same."""

    def __init__(
        self,
        options: Mapping[str, Any],
        stored: Mapping[str, Any],
        overrides: Sequence[str],
        has_record: bool,
        choices: Mapping[str, str],
    ) -> None:
        self.stored = stored
        self.kept: dict[str, Any] = {}
        self._budget = options.get("budget")
        self._has_record = has_record
        self._choices = choices
        self._given = {re.sub(r"^algorithm\.(?=optimizer|compressor)", "", read_path(each)) for each in overrides}
        for units in ALTERNATIVES:
            if any(key in self._given and options.get(key) is not None for key in units):
                self._given.update(units)
        if not is_code_label(stored.get("code")):
            self._given.add("code")
        if (options.get("attack") or {}).get("count") is not None:
            self._given.add("attack.workers")
        has_file = any(read_path(each) == "recipe" and each.endswith((".yaml", ".yml")) for each in overrides)
        presets = [key for key in _PRESETS if options.get(key) in _list_choices(key)]
        self._has_preset = bool(presets) and not has_file and all(options[key] == stored.get(key) for key in presets)

    def keep(self, key: str, value: Any, default: Any, stored: Any) -> Any:
        """Return what replaces the unresolved `value` of a dotted key."""
        if f"{key}.*" in self._given or is_free_on_resume(key) or self._is_derived(key, value, stored):
            return value
        if key in _GROUPS and not (key == "task.model" and isinstance(value, str)):
            return self._keep_group(key, value, default, stored)
        if key in self._given or ("._" in key and value is not _ABSENT):  # such as the digest of the user's file
            return value
        if isinstance(value, dict) and isinstance(stored, dict) and _get_kind(value) == _get_kind(stored):
            return self._keep_entries(key, value, default if isinstance(default, dict) else {}, stored)
        if value == stored or self._is_set(key, value, default) or not _is_plain(key, stored, self.stored):
            return value
        if "${" not in str(value):  # an interpolation most often has that value anyway
            self.kept[key] = stored
        return stored

    def _keep_entries(self, key: str, node: dict[str, Any], defaults: Mapping[str, Any], stored: dict[str, Any]) -> Any:
        entries = {
            name: self.keep(f"{key}.{name}", node.get(name, _ABSENT), defaults.get(name, _ABSENT), each)
            for name, each in stored.items()
        }
        return {name: each for name, each in (node | entries).items() if each is not _ABSENT}

    def _keep_group(self, key: str, node: Any, default: Any, stored: Any) -> Any:
        """Select the stored choice of a group if the user has made none, and keep its options."""
        group = _GROUPS[key]
        if group in ("weights", "schedule") and stored == self.stored.get(
            "topology"
        ):  # weights=auto, or a graph object
            return "${topology}" if group == "weights" and key not in self._given and self._has_preset else node
        choice, file = _read_choice(group, node)
        stored_choice, stored_file = _read_choice(group, stored, self._choices.get(group), is_trusted=False)
        if choice == stored_choice and isinstance(node, dict) and isinstance(stored, dict):
            return self._keep_entries(key, node, file, stored)
        default_choice = _read_choice(group, default)[0] if "." in key else _load_file("", "train")["defaults"][group]
        is_default = choice == default_choice or self._has_preset or _FOLLOWS.get(group) in self._given
        is_plain = _is_plain(key, _without_copies(key, stored, self.stored), self.stored)
        if node == stored or key in self._given or not is_default or not is_plain:
            return node
        if not stored or not isinstance(stored, dict):
            if self._is_named(key):
                return node
            self.kept[key] = stored or _EMPTY_CHOICES.get(group)
            return stored
        if not stored_file and "_target_" not in stored:  # it describes an object
            return node
        self.kept[group] = stored_choice
        stored_file = stored_file or {name: f"${{{name}}}" for name in stored if name in self.stored}
        defaults = (
            file if choice == default_choice else node
        )  # the choice of a recipe or an algorithm, with its options
        users_options = {
            name: value
            for name, value in (node.items() if isinstance(node, dict) else ())
            if self._is_set(f"{key}.{name}", value, defaults.get(name, _ABSENT))
        }
        start = {name: value for name, value in stored_file.items() if name in stored}
        return self._keep_entries(key, start | users_options, stored_file, stored)

    def _is_set(self, key: str, value: Any, default: Any) -> bool:
        return self._is_named(key) or not (self._has_preset or value == default)

    def _is_named(self, key: str) -> bool:
        return any(f"{path}.".startswith(f"{key}.") for path in self._given)

    def _is_derived(self, key: str, value: Any, stored: Any) -> bool:
        """Return whether an option follows from others, as it did in the stored run."""
        is_fault = key.startswith("faults.")  # it stays in its round if the budget changes
        if key in (self.stored.get("fitted") or {}) and (not is_fault or self._budget == self.stored.get("budget")):
            return True
        if value == _RUN_LENGTH:  # the schedule follows the new length, and is refused if that differs
            steps = self.stored.get("rounds", 0) * self.stored.get("local_steps", 1)
            return bool(self._budget or (self._has_record and (self.stored.get("interval") or stored == steps)))
        if key == "weights" or not str(value).startswith("${"):
            return False
        return value[2:-1] in GROUPS or _resolve_references(value, self.stored) == stored


def _read_choice(
    group: str, node: Any, chosen: str | None = None, is_trusted: bool = True
) -> tuple[Any, dict[str, Any]]:
    """Return the choice that a group's node comes from, and its defaults. A user's file is read only if `is_trusted`."""
    if not node or not isinstance(node, Mapping):
        return "auto" if node == "${topology}" else node or _EMPTY_CHOICES.get(group), {}
    if "_file_" in node:
        return node["_file_"], own_files._make_node(group, node["_file_"]) if is_trusted else {}
    name, file = _find_choice(group, node, chosen)
    if not file:
        return _get_kind(node), {}
    defaults = {key: value for key, value in file.items() if key != "defaults"}
    for key, choice in file["defaults"].items():
        defaults[key] = choice and _read_choice(f"{group}/{key}", _load_file(f"{group}/{key}", choice), choice)[1]
    return name, defaults


def _is_plain(key: str, value: Any, stored: Mapping[str, Any]) -> bool:
    """Return whether a stored option is mere data: no code, no interpolation and no masked credential."""
    options = flatten_config({key: _with_indexed_lists(value)})
    if key == "task.path":  # it may be a script
        options["task._target_"] = stored["task"].get("_target_")
    if any(each == credentials.MASK or PYTHON_FILE.fullmatch(str(each)) for each in options.values()):
        return False
    return not any(find_stored_code(options, {}))


def _without_copies(key: str, node: Any, stored: Mapping[str, Any]) -> Any:
    """Return a group's node without the copies of other groups, which are judged by themselves."""
    if not isinstance(node, Mapping):
        return node
    copies = [stored.get(group) for group in _GROUPS if group != key]
    return {name: _without_copies(key, each, stored) for name, each in node.items() if each not in copies}


def is_code_label(code: object) -> bool:
    """Return whether the user has set a stored `code`. Otherwise it is a digest, which each run computes anew."""
    return isinstance(code, str) and not _CODE_DIGEST.fullmatch(code)


def name_choice(group: str, stored: Mapping[str, Any]) -> str | None:
    """Return the built-in choice that a stored config has in a group, or None."""
    node = stored.get(group)
    name, file = _read_choice(group, node, is_trusted=False)
    return name if file and _is_plain(group, _without_copies(group, node, stored), stored) else None


def name_choices(
    config: RunConfig, choices: Mapping[str, str], stored: Mapping[str, str], given: Sequence[str]
) -> dict[str, str]:
    """Return a resumed run's `choices`, in which those that were left out name the files that the config now has."""
    named = set(map(read_path, given))
    choices = {group: name for group, name in stored.items() if read_path(group) not in named} | dict(choices)
    for key, group in _GROUPS.items():
        node = _resolve_references(f"${{{key}}}", config)
        is_auto = group == "weights" and node == config["topology"]
        if group in choices and key not in named and isinstance(node, Mapping | None) and not is_auto:
            name, file = _read_choice(group, node, stored.get(group), is_trusted=False)
            choices[group] = name if file or (name and not node) else stored.get(group, choices[group])
    return choices


def keep_fault_rounds(config: RunConfig, stored: Mapping[str, Any]) -> RunConfig:
    """Return the config in which a fault without a time stays in its round, although the run's middle has moved."""
    config = {**config, "faults": copy.deepcopy(config["faults"])}
    for event, former in zip(_list_events(config), _list_events(with_fault_rounds(stored))):
        if _is_untimed(event) and class_of(event) == class_of(former) and former.get("round") != config["rounds"] // 2:
            event["round"] = former.get("round")
    return config


def with_fault_rounds(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return a config in which each fault without a time has the round in which it takes place."""
    config = {**config, "faults": copy.deepcopy(config.get("faults"))}
    for event in _list_events(config):
        if _is_untimed(event):
            event["round"] = config["rounds"] // 2
    return config


def _list_events(config: Mapping[str, Any]) -> list[Any]:
    faults = config["faults"]
    return faults.get("events", [faults]) if isinstance(faults, Mapping) else faults or []


def _is_untimed(event: Mapping[str, Any]) -> bool:
    return class_of(event) in ("Kill", "Pause") and event.get("round") is None and event.get("seconds") is None
