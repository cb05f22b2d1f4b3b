"""The grids of config files, `hydra.sweeper.params`, where Hydra would drop them.

Hydra reads a grid before it applies the swept choices, so `-m study=a,b` would run neither grid. Here each study gets its own.
"""

from collections.abc import Sequence
from typing import Any

from omegaconf import DictConfig, OmegaConf

from experiments.config import extending


def find_grids(config: DictConfig, overrides: Sequence[str], loader: Any) -> list[str]:
    """The grids of the files that a sweep chooses for some of its jobs, as words CHOICE -> OVERRIDE.

    A key that the command line sets is left out of them. `loader` is a `Composer`.
    """
    given = _list_overrides(config)
    given_keys = {_get_key(word) for word in given}
    shared = _read_params(config)
    pending = list(overrides)
    seen = set(given)  # Hydra has applied the single choices of the command line
    found = []
    while pending:
        for (choice,) in extending.overrides_of_jobs([pending.pop(0)], loader):
            if choice in seen:
                continue
            seen.add(choice)
            for key, values in loader.read_grid(config, choice).items():
                if _get_key(key) not in given_keys and shared.get(key) != values:
                    found.append(f"{choice} -> {key}={values}")
                    pending.append(f"{key}={values}")
    return found


def describe_unused_grid(config: DictConfig, ignored: Sequence[str] = ()) -> str:
    """The words of a config's grid, except for the keys that the command line sets and those that are `ignored`."""
    given = {_get_key(word) for word in (*_list_overrides(config), *ignored)}
    return " ".join(f"{key}={values}" for key, values in _read_params(config).items() if _get_key(key) not in given)


def _read_params(config: DictConfig) -> dict[str, Any]:
    sweeper: Any = OmegaConf.to_container(config.hydra.sweeper)
    return sweeper.get("params") or {}


def _list_overrides(config: DictConfig) -> Any:
    return OmegaConf.to_container(config.hydra.overrides.task)


def _get_key(word: str) -> str:
    return word.lstrip("+~").partition("=")[0]
