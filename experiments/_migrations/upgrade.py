"""Brings a stored config up to date: renamed `_target_`s get their current names, and newer keys their defaults.

The defaults are read from `experiments/conf`, so a new key needs no entry here. If its default is not the behaviour from
before the key existed, it needs one in `changed_defaults`. Nothing that a config names is imported,
and no stored file is changed.
"""

import copy
import re
from collections.abc import Mapping
from functools import cache
from pathlib import Path
from typing import Any

from experiments._migrations.changed_defaults import CHANGED_DEFAULTS
from experiments._migrations.classes import WALKS
from experiments._migrations.names import rename_targets
from experiments.record.provenance.effective import IDENTITY, class_of, is_simulated_live

CONF = Path(__file__).parents[1] / "conf"
FORMER_HF_OPTIONS = {"test_rows": "last", "unlabelled": None}  # what task=hf did before 0.7.0
FORMER_EAGER_BYTES = 1 << 16  # clock.eager_bytes of the simulated live clock before 0.10.0


def upgrade_config(config: Mapping[str, Any], choices: Mapping[str, str] | None = None) -> dict[str, Any]:
    """Return a copy of a stored, resolved config with current class names, and with defaults for the keys added since.

    `choices` names the file that was chosen in each group. Without it, files are recognised by their `_target_` or `kind`.

    >>> stored = {"algorithm": {"_target_": "gossip.ExactDiffusion"}, "task": {}, "launch": {"kind": "here"}}
    >>> config = upgrade_config(stored)
    >>> config["algorithm"]["nids"], config["objective"], config["attack"]
    (False, 'workers', {})
    """
    root = rename_targets(config)
    if counted_idle_workers(root):
        root["count_idle"] = True
    if not {"algorithm", "task", "launch"} <= root.keys():  # not a config of `experiments.train`
        return root
    for changed in CHANGED_DEFAULTS.values():
        root = changed.complete(root, changed.former)
    if isinstance(root["algorithm"], dict) and root["algorithm"].get("secret"):
        root["algorithm"]["secret"] = True  # older records stored the secret itself
    if pooled_batchnorm(root) and may_have_batchnorm(root):
        root["batchnorm"] = "pool"
    if is_hf_task(root):
        root["task"] |= {key: value for key, value in FORMER_HF_OPTIONS.items() if key not in root["task"]}
    if _has_unmarked_statistics(root["task"]):
        root["task"]["standardise"] = bool(root["task"]["standardise"])
    if is_simulated_live(root):
        root["clock"].setdefault("eager_bytes", FORMER_EAGER_BYTES)
    if "weights" in root and root["weights"] == root.get("topology"):  # as with weights=auto
        root["weights"] = root["topology"]
    _share_copies(root, {key: node for key, node in root.items() if isinstance(node, dict) and _get_kind(node)})
    added: list[tuple[dict[str, Any], str]] = []
    _add_defaults(root, _load_file("", "train"), "", choices or {}, added)
    for node, key in added:
        node[key] = _resolve_references(node[key], root)
        if node is root["algorithm"] and key == "compressor":  # older runs did not compress
            node[key] = dict(IDENTITY)
    return rename_targets(root)  # a copy in which no two keys share a node


def _has_unmarked_statistics(task: Any) -> bool:
    """Return whether a built-in task has numbers for `standardise`, but no `shift`. Before that key, numbers meant true."""
    if not isinstance(task, Mapping) or not str(task.get("_target_")).startswith("experiments.data.tasks."):
        return False
    return "shift" not in task and not isinstance(task.get("standardise"), bool | str | None)


def is_hf_task(config: Mapping[str, Any]) -> bool:
    """Return whether a config has task=hf."""
    task = config.get("task")
    return isinstance(task, Mapping) and task.get("_target_") == "experiments.data.tasks.hf.hf"


def pooled_batchnorm(stored: Mapping[str, Any]) -> bool:
    """Return whether a stored config is from 0.2.0, which always pooled BatchNorm's statistics. Earlier ones rejected them."""
    return "buffers" in stored and "batchnorm" not in stored


def counted_idle_workers(stored: Mapping[str, Any]) -> bool:
    """Return whether a stored random-walk run counted the samples, time and models of idle workers, as all did before 0.5.0."""
    return is_walk(stored.get("algorithm")) and bool(stored.get("count_idle", True))


def is_walk(algorithm: Any) -> bool:
    """Return whether an algorithm's config names RandomWalk, Walkman or APIBCD, or has their options, as a subclass does.

    >>> is_walk({"_target_": "gossip.Walkman"}), is_walk({"_file_": "my.py:Mine", "models": 2, "jump": 0.0}), is_walk({})
    (True, True, False)
    """
    if not isinstance(algorithm, Mapping):
        return False
    name = class_of(algorithm)
    if name in WALKS or ("dual" in algorithm and "walk" in name.lower()):
        return True
    return algorithm.keys() >= {"models", "jump"} or algorithm.keys() >= {"pull", "tokens"}


def may_have_batchnorm(config: Mapping[str, Any]) -> bool:
    """Return whether the config's model may have BatchNorm statistics. Most third-party models cannot be ruled out.

    >>> mlp, resnet = {"_target_": "experiments.data.models.mlp"}, {"_target_": "experiments.data.models.resnet", "norm": "batch"}
    >>> [may_have_batchnorm({"task": {"model": model}}) for model in (mlp, resnet, "mine.py:Net")]
    [False, True, True]
    """
    task = config.get("task")
    if not isinstance(task, Mapping):
        return False
    model = task.get("model")
    if model is None:  # the task has no model, or builds one itself
        kind = str(_get_kind(task))
        return kind.endswith(".own.python") or not kind.startswith("experiments.data.tasks.")
    if isinstance(model, str):  # a name in place of a choice
        if model not in _list_choices("task/model"):
            return True
        return may_have_batchnorm({"task": {"model": _load_file("task/model", model)}})
    if not isinstance(model, Mapping):
        return True
    if isinstance(layers := model.get("layers"), str):  # the repr of a module, which may be truncated
        return "BatchNorm" in layers or len(layers) >= 2000
    if "norm" in model:
        return model["norm"] == "batch"
    kind = str(_get_kind(model))
    return kind.startswith("experiments.data.models.libraries.") or not kind.startswith("experiments.data.")


def _get_kind(node: Mapping[str, Any]) -> Any:
    return node.get("_target_", node.get("kind"))


def _share_copies(node: dict[str, Any], groups: Mapping[str, dict[str, Any]]) -> None:
    """Replace each copy of a config group, such as `algorithm.compressor`, by the group's node, so that both get the defaults."""
    for key, value in node.items():
        if isinstance(value, dict):
            _share_copies(value, groups)
            if value is not groups.get(key):
                node[key] = next((group for group in groups.values() if group == value), value)


def _add_defaults(
    node: dict[str, Any],
    file: Mapping[str, Any],
    group: str,
    choices: Mapping[str, str],
    added: list[tuple[dict[str, Any], str]],
) -> None:
    """Add the keys and groups of a config file that `node` lacks, in place. Append (node, key) to `added` for each new key."""
    for key, default in file.items():
        if key in ("defaults", "hydra") or default == "???":
            continue
        if key not in node:
            node[key] = copy.deepcopy(default)
            added.append((node, key))
        elif isinstance(default, dict) and isinstance(node[key], dict) and _get_kind(default) == _get_kind(node[key]):
            _add_defaults(node[key], default, group, choices, added)
    for key, default in file.get("defaults", {}).items():
        inner = f"{group}/{key}".lstrip("/")
        if key not in node and default is None:
            node[key] = None
        elif key not in node:
            _add_defaults(node.setdefault(key, {}), _load_file(inner, default), inner, choices, added)
        elif isinstance(node[key], dict):
            _add_defaults(node[key], _find_source_file(node[key], inner, choices.get(inner)), inner, choices, added)


def _find_source_file(node: Mapping[str, Any], group: str, choice: str | None) -> dict[str, Any]:
    """Return the content of the group's config file `choice`, or of the one most like `node`. Return {} for a user's file."""

    def distance(file: Mapping[str, Any]) -> tuple[int, bool, int, int]:
        keys = {*file, *file["defaults"]} - {"defaults"}
        changed = sum(file[key] != node[key] for key in node if key in file)
        return (
            len(node.keys() - keys),
            keys != node.keys(),
            changed,
            sum(bool(file[key]) for key in file if key not in node),
        )

    files = [_load_file(group, name) for name in _list_choices(group) if choice in (None, name)]
    if str(_get_kind(node)).startswith("torch.optim.") and group == "optimizer":
        # An option that the node lacks had torch's default: plain SGD may have the rate of the file with a momentum.
        files = [file for file in files if not any(file[key] for key in file.keys() - node.keys())]
    return min((file for file in files if _get_kind(file) == _get_kind(node)), key=distance, default={})


@cache
def _list_choices(group: str) -> list[str]:
    return sorted(path.stem for path in (CONF / group).glob("*.yaml"))


@cache
def _load_file(group: str, name: str) -> dict[str, Any]:
    """Load a config file, merged with the files that it extends. Its "defaults" become {nested group: default choice}."""
    from omegaconf import OmegaConf  # here, as a training loop records without it

    content: Any = OmegaConf.to_container(OmegaConf.load(CONF / group / f"{name}.yaml"))
    if group == "attack":
        content.pop("count", None)  # a resolved config has `workers` in its place
    inherited = {}
    groups = {}
    for entry in content.get("defaults", ()):
        if isinstance(entry, dict):
            groups |= {key.removeprefix("override "): default_choice(choice) for key, choice in entry.items()}
        elif entry in _list_choices(group):
            inherited |= _load_file(group, entry)
            groups |= inherited["defaults"]
    return inherited | content | {"defaults": {key: choice for key, choice in groups.items() if key.isidentifier()}}


@cache
def list_overridden_groups(recipe: str) -> dict[str, str]:
    """Return the choices that a built-in recipe makes, as {group: file}."""
    from omegaconf import OmegaConf

    entries = OmegaConf.load(CONF / "recipe" / f"{recipe}.yaml").defaults
    return {key.removeprefix("override /"): choice for entry in entries for key, choice in entry.items()}


def default_choice(entry: str | None) -> str | None:
    """Return the config file that an entry of Hydra's defaults list names. For a resolver call, that is its first argument.

    >>> default_choice("ring"), default_choice("${gossip.clock:lockstep,${algorithm},${launch}}")
    ('ring', 'lockstep')
    """
    return entry and re.sub(r"\$\{[\w.]+:(\w+),.*", r"\1", entry)


def _resolve_references(value: Any, root: Mapping[str, Any]) -> Any:
    """Return a default value with its interpolations, such as ${seed}, replaced by the values in the config `root`."""
    if isinstance(value, dict):
        return {key: _resolve_references(inner, root) for key, inner in value.items()}
    if isinstance(value, str) and (selection := re.fullmatch(r"\$\{oc\.select:([\w.]+),(\w+)\}", value)):
        selected = _resolve_references(f"${{{selection[1]}}}", root)
        return {"null": None, "0": 0}.get(selection[2], selection[2]) if selected is None else selected
    if not isinstance(value, str) or not (reference := re.fullmatch(r"\$\{([\w.]+)\}", value)):
        return value
    value = root
    for key in reference[1].split("."):
        value = value.get(key) if isinstance(value, Mapping) else None
    return rename_targets(value)
