"""Reads the built-in config files as plain data, without Hydra."""

import re
from collections.abc import Mapping
from functools import cache
from pathlib import Path
from typing import Any

CONF = Path(__file__).parents[2] / "conf"


def _get_kind(node: Mapping[str, Any]) -> Any:
    return node.get("_target_", node.get("kind"))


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
