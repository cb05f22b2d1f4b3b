"""Finds the grids (`hydra.sweeper.params`) in config files that Hydra would ignore.

Hydra reads a grid before it applies the swept choices, so `-m study=a,b` would run neither grid. Here each study gets its own.
"""

from collections.abc import Sequence
from typing import Any

from omegaconf import DictConfig, OmegaConf

from experiments.config import extending


def find_grids(config: DictConfig, overrides: Sequence[str], loader: Any) -> list[str]:
    """Return the grids of the config files that only some jobs of a sweep use, as entries `CHOICE -> OVERRIDE`.

    Keys that the command line sets are omitted. `loader` is a `Composer`.
    """
    command_overrides = _list_overrides(config)
    command_keys = {_get_key(override) for override in command_overrides}
    shared = _read_params(config)
    pending = list(overrides)
    seen = set(command_overrides)  # Hydra has applied the single choices of the command line
    entries = []
    while pending:
        for (choice,) in extending.overrides_of_jobs([pending.pop(0)], loader):
            if choice in seen:
                continue
            seen.add(choice)
            for key, values in loader.read_grid(config, choice).items():
                if _get_key(key) not in command_keys and shared.get(key) != values:
                    entries.append(f"{choice} -> {key}={values}")
                    pending.append(f"{key}={values}")
    return entries


def describe_unused_grid(config: DictConfig, ignored: Sequence[str] = ()) -> str:
    """Format a config's grid as overrides, without the keys that the command line sets or that are in `ignored`."""
    omitted = {_get_key(override) for override in (*_list_overrides(config), *ignored)}
    return " ".join(f"{key}={values}" for key, values in _read_params(config).items() if _get_key(key) not in omitted)


def _read_params(config: DictConfig) -> dict[str, Any]:
    sweeper: Any = OmegaConf.to_container(config.hydra.sweeper)
    return sweeper.get("params") or {}


def _list_overrides(config: DictConfig) -> Any:
    return OmegaConf.to_container(config.hydra.overrides.task)


def _get_key(override: str) -> str:
    return override.lstrip("+~").partition("=")[0]
