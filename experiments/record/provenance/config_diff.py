"""Finds the command-line overrides that turn one resolved config into another, for errors about resuming a stored run."""

import shlex
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import Any

from experiments._migrations.upgrade import upgrade_config
from experiments.record.provenance.conf_files import _get_kind, _list_choices, _load_file
from experiments.record.provenance.effective import is_simulated_live
from experiments.record.provenance.settings import encode, extract_setting, flatten_config, format_override
from experiments.run_config import GROUPS

_EMPTY_CHOICES = {"scheduler": "constant", "clock": "lockstep", "cost": "none", "faults": "none", "attack": "none"}
_LABELS = ("recipe", "study", "code", "fitted", "before_resume")  # not compared, as the other keys show their effects


def advise_options(
    stored: Mapping[str, Any], current: Mapping[str, Any], choices: Mapping[str, str], free: Collection[str] = ()
) -> str:
    """Return the overrides to add to the current command, and those to remove, so that it composes the stored config.

    The result is empty if there is nothing to add.

    Args:
        choices: the config file that the stored run chose in each group, as far as it is known.
        free: keys that may differ.

    >>> iid = {"_target_": "experiments.data.partition.iid", "_partial_": True}
    >>> advise_options({"n": 4, "partition": iid}, {"n": 8, "partition": {"_target_": "mine.split"}}, {})
    'partition=iid n=4'
    """
    old = encode(extract_setting(upgrade_config(stored), seeds=True))
    new = encode(extract_setting(upgrade_config(current), seeds=True))
    options: list[str] = []
    dropped = [f"{key}={new[key]}" for key in ("recipe", "study") if new.get(key) and new[key] != old.get(key)]
    named = _find_dependent_groups(old, new)
    for group in GROUPS:
        if group in (*_LABELS, *free) or group not in old:
            continue
        if group == "weights" and old[group] == old.get("topology"):
            if new.get(group) != new.get("topology"):
                options.append("weights=auto")
        else:
            options += _advise_group(group, old[group], new.get(group), old, choices, dropped, group in named)
    launch = "here" if is_simulated_live(old) else "workers"
    if _get_kind(old.get("clock") or {}) == "live" and _get_kind(new.get("launch") or {}) != launch:
        options.append(f"launch={launch}")
    for key in old:
        if key not in (*GROUPS, *_LABELS, *free) and old[key] != new.get(key):
            options.append(format_override(key, old[key]))
    text = " ".join(map(shlex.quote, dict.fromkeys(options)))
    return f"{text} and without {' '.join(dropped)}" if text and dropped else text


def _find_dependent_groups(old: Mapping[str, Any], new: Mapping[str, Any]) -> set[str]:
    """Return the config groups that must be set explicitly, because their default depends on a choice that changes."""
    algorithms = {str(_get_kind(config.get("algorithm") or {})) for config in (old, new)}
    tasks = {str(_get_kind(config.get("task") or {})) for config in (old, new)}
    groups = set()
    if len(algorithms) > 1 and "compressor" in (old.get("algorithm") or {}):
        groups.add("compressor")
    if len(algorithms) > 1 and any(name.endswith(".adpsgd") for name in algorithms):
        groups.add("clock")
    if len(tasks) > 1 and any(name.endswith(".Tokens") for name in tasks):
        groups.add("partition")
    return groups


def _advise_group(
    group: str, old: Any, new: Any, root: Mapping[str, Any], choices: Mapping[str, str], dropped: list[str], named: bool
) -> Iterator[str]:
    """Yield the overrides that turn the node `new` of one config group, such as "task/model", into the stored node `old`.

    Current options that the stored choice lacks are appended to `dropped`. With `named`, the choice is yielded even if unchanged.
    """
    prefix = group.replace("/", ".")
    if not old or not isinstance(old, Mapping):
        if old != new or named:
            if not old and group in _EMPTY_CHOICES:
                yield f"{group}={_EMPTY_CHOICES[group]}"
            else:
                yield format_override(prefix, old)
        return
    new = new if isinstance(new, Mapping) else {}
    name, file = _find_choice(group, old, choices.get(group))
    is_other_choice = (
        any(old.get(key) != new.get(key) for key in ("_target_", "kind", "_file_")) or old.keys() != new.keys()
    )
    sets_choice = name is not None and (named or is_other_choice)
    if sets_choice:
        yield f"{group}={name}"
        defaults = _find_choice(group, new, None)[1]
        overridden = (
            key for key in new if key in defaults and new[key] != defaults[key] and not _is_interpolation(defaults[key])
        )
        dropped += [f"{prefix}.{key}" for key in overridden if key not in old and not isinstance(new[key], Mapping)]
    inner = file.get("defaults", {})
    for key in inner.keys() & old.keys():
        if old[key] is not None:
            is_default = (
                isinstance(old[key], Mapping) and _find_choice(f"{group}/{key}", old[key], None)[0] == inner[key]
            )
            inner_node = _load_file(f"{group}/{key}", inner[key]) if sets_choice and is_default else new.get(key)
            if isinstance(inner_node, Mapping):
                inner_node = {k: v for k, v in inner_node.items() if k != "defaults"}
            yield from _advise_group(
                f"{group}/{key}", old[key], inner_node, root, choices, dropped, sets_choice and not is_default
            )
    # Copies of another group, such as algorithm.compressor, follow the overrides of that group.
    copies = [key for key in old if key in GROUPS and (_is_interpolation(file.get(key)) or old[key] == root.get(key))]
    copies += [key for key, value in file.items() if _is_interpolation(value) and value[2:-1] in GROUPS]
    left_out = {*inner, *copies, "defaults", "device", "secret", "_file_", "_digest_"}
    wanted, current, defaults = (
        flatten_config({key: value for key, value in node.items() if key not in left_out}) for node in (old, new, file)
    )
    base = defaults if sets_choice else current
    for key, value in wanted.items():
        default: Any = defaults.get(key)
        follows_root = _is_interpolation(default) and default[2:-1] in root and root[default[2:-1]] == value
        is_changed = (
            key not in base or base[key] != value or (key in current and not is_other_choice and current[key] != value)
        )
        if is_changed and not follows_root and not (sets_choice and "_file_" in old and key.startswith("_")):
            force_add = "" if key in base or "_file_" in old else "++"
            yield force_add + format_override(f"{prefix}.{key}", value)
    yield from (f"~{prefix}.{key}" for key in base if key not in wanted)


def _find_choice(group: str, node: Mapping[str, Any], chosen: str | None) -> tuple[str | None, dict[str, Any]]:
    """Return the name and content of the group's config file that best matches `node`. For a user's file, the content is {}."""
    if "_file_" in node:
        return node["_file_"], {}
    files = {name: _load_file(group, name) for name in _list_choices(group)}
    files = {name: file for name, file in files.items() if _get_kind(file) == _get_kind(node)}

    def distance(name: str) -> tuple[bool, int, int, int]:
        file = files[name]
        keys = {*file, *file["defaults"]} - {"defaults"}
        values = flatten_config(node)
        changed_values = sum(value != values.get(key, value) for key, value in flatten_config(file).items())
        parts = [key for key in file if isinstance(file[key], Mapping) and isinstance(node.get(key), Mapping)]
        lacking = sum(len(file[key].keys() - node[key].keys()) for key in parts)  # as in the links of another cost
        return name != chosen, len(keys ^ node.keys()), lacking, changed_values

    name = min(files, key=distance, default=None)
    return (chosen, {}) if name is None else (name, files[name])


def _is_interpolation(default: Any) -> bool:
    return isinstance(default, str) and default.startswith("${")


def _advise_longer_sweep(folder: Path) -> str:
    """Return the sentence that tells how the jobs of the sweep in `folder` get more rounds."""
    start, _, end = format_override("resume", str(folder / "JOB")).rpartition("JOB")
    option = shlex.quote(start + "${hydra:job.num}" + end)
    return f"To train its jobs longer from their checkpoints, run the same grid in a new folder with {option}."
