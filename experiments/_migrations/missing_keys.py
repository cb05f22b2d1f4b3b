"""Completes a whole config of an earlier release, such as a run's .hydra/config.yaml or a copy of train.yaml."""

from collections.abc import Collection, Mapping
from typing import Any

from omegaconf import DictConfig, OmegaConf, flag_override

from experiments._migrations.added_options import OF_EVERY_RELEASE
from experiments._migrations.names import rename_targets
from experiments._migrations.upgrade import upgrade_config
from experiments._overrides import read_spelling
from experiments.config.validation.schema import KEYS, OPTIONAL_GROUPS
from experiments.record.provenance.user_code import get_present_target
from experiments.run_config import GROUPS, RunConfig

# The options whose class has no default with the former behaviour, each with a top-level key that such releases lacked.
_CHANGED_OPTIONS = {
    ("algorithm", "compressor"): "audit",
    ("clock", "eager_bytes"): "average_attackers",
    ("task", "standardise"): "average_attackers",
    ("task", "test_rows"): "measure_gap",
    ("task", "unlabelled"): "measure_gap",
}


def add_missing_keys(config: DictConfig, written: Collection[str], overrides: Collection[str] = ()) -> None:
    """Add the keys of later releases in place, with the values that keep the config's behaviour.

    The keys that are `written` in the user's files stay as they are, even with the value ???. Those that `overrides`
    append are left to Hydra, which refuses +key=value if the key exists.
    """
    missing = [key for key in KEYS if key not in config and key not in written]
    if not missing:
        return
    stored: Any = OmegaConf.to_container(config)
    with flag_override(config, "struct", False):
        _fill(config, stored, missing, set(map(read_spelling, overrides)))


def rename_former_targets(config: Any, plain: Any) -> None:
    """Give each `_target_` of a stored or copied config its present name, in place. `plain` is the config as plain data."""
    for key, value in plain.items() if isinstance(plain, dict) else enumerate(plain):
        if isinstance(value, dict | list):
            rename_former_targets(config[key], value)
        elif key == "_target_" and isinstance(value, str) and get_present_target(value) != value:
            with flag_override(config, "readonly", False):
                config[key] = get_present_target(value)


def with_missing_keys(config: RunConfig) -> RunConfig:
    """Return a resolved config with the keys and names of later releases. The argument stays as it is."""
    if (renamed := rename_targets(config, get_present_target)) != config:
        config = renamed
    missing = [key for key in KEYS if key not in config and key not in OF_EVERY_RELEASE]
    if not missing:
        return config
    completed: Any = {key: dict(value) if isinstance(value, dict) else value for key, value in config.items()}
    _fill(completed, config, missing, ())
    return completed


def _fill(config: Any, stored: Mapping[str, Any], missing: Collection[str], typed: Collection[str]) -> None:
    upgraded = upgrade_config({key: value for key, value in stored.items() if key not in missing})
    for key in missing:
        if key in upgraded and f"+{key}" not in typed and (key not in GROUPS or key in OPTIONAL_GROUPS):
            config[key] = upgraded[key]
    for (group, option), later_key in _CHANGED_OPTIONS.items():
        if f"+{group}.{option}" in typed:
            continue
        node = upgraded.get(group)
        if later_key in missing and isinstance(node, dict) and option in node:
            config[group][option] = node[option]
