"""Finds the grids (`hydra.sweeper.params`) in config files that Hydra would ignore.

Hydra reads a grid before it applies the swept choices, so `-m study=a,b` would run neither grid. Here each study gets its own.
"""

from collections.abc import Sequence
from typing import Any

from omegaconf import DictConfig, OmegaConf

from experiments._overrides import read_path, read_target, split_zips
from experiments.config.cli.precedence import read_grid, replaces_axis
from experiments.config.sweeps import extending


def find_grids(
    config: DictConfig, overrides: Sequence[str], loader: Any, *, merges_spellings: bool = False
) -> list[str]:
    """Return the grids of the config files that only some jobs of a sweep use, as entries `CHOICE -> OVERRIDE`.

    Keys that the command line sets are omitted. With `merges_spellings`, `task.model` and `task/model` are one key.
    `loader` is a `Composer`.
    """
    # `zip=` is missing from `overrides` if it names a group. It then joins the groups of the grids.
    command_overrides = [override for override in _list_overrides(config) if override in overrides]
    command_keys = {read_target(override) for override in command_overrides}
    shared = read_grid(config)
    pending, _ = split_zips(overrides)
    seen = set(command_overrides)  # Hydra has applied the single choices of the command line
    entries = []
    while pending:
        for (choice,) in extending.overrides_of_jobs([pending.pop(0)], loader):
            if choice in seen:
                continue
            seen.add(choice)
            for key, values in loader.read_grid(config, choice).items():
                if merges_spellings and replaces_axis(command_overrides, key, values):
                    continue
                if read_target(key) not in command_keys and shared.get(key) != values:
                    entries.append(f"{choice} -> {key}={values}")
                    pending.append(f"{key}={values}")
    return entries


def describe_unused_grid(config: DictConfig, ignored: Sequence[str] = ()) -> str:
    """Format a config's grid as overrides, without the keys that the command line sets or that are in `ignored`."""
    omitted = {read_path(override) for override in (*_list_overrides(config), *ignored)}
    return " ".join(f"{key}={values}" for key, values in read_grid(config).items() if read_path(key) not in omitted)


def _list_overrides(config: DictConfig) -> Any:
    return OmegaConf.to_container(config.hydra.overrides.task)
