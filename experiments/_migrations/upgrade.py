"""Brings a stored config up to date: renamed `_target_`s get their current names, and newer keys their defaults.

The defaults are read from `experiments/conf`, so a new key needs no entry here. If its default is not the behaviour from
before the key existed, it needs one in `changed_defaults`. Nothing that a config names is imported,
and no stored file is changed.
"""

import copy
import re
from collections.abc import Mapping
from typing import Any

from experiments._migrations.changed_defaults import CHANGED_DEFAULTS
from experiments._migrations.names import rename_targets
from experiments.record.provenance.conf_files import _get_kind, _list_choices, _load_file
from experiments.record.provenance.effective import IDENTITY, is_simulated_live, is_walk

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


def fill_numpy_numbers(node: Any, other: Any) -> Any:
    """Return a config with the other's number wherever it has only the type of a NumPy scalar, as before format 15."""
    match node, other:
        case {"kind": str(kind)}, int() | float() if re.match(r"numpy\.(u?int|u?long|float|bool)", kind):
            return other
        case dict(), dict():
            return {key: fill_numpy_numbers(value, other.get(key)) for key, value in node.items()}
        case list(), list() if len(node) == len(other):
            return list(map(fill_numpy_numbers, node, other))
    return node


def restores_former_reading(key: str, saved: Any, current: Any) -> bool:
    """Return whether a changed option reads the data as the saved run did. Before 0.8.0, more tables seemed to have a header."""
    return (key, saved, current) == ("task.header", None, True)
