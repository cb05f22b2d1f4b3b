"""Gives the resolvers and the schema in a stored config the prefix that they have had since 0.7.0.

Such a file is a run's .hydra/config.yaml, a recipe, or a copy of a built-in file. A name that the user has defined stays theirs.
"""

import re
from collections.abc import Callable
from typing import Any

from hydra.core.default_element import ConfigDefault, GroupDefault
from hydra.plugins.config_source import ConfigResult
from omegaconf import OmegaConf, flag_override

_CALL = re.compile(r"(?<!\\)\$\{\s*(clock|partition|mul|unless|steps|share)\s*:")


def prefix_resolvers(text: str) -> str:
    """Return a config's value, or the text of a recipe file, with today's names of the resolvers.

    >>> prefix_resolvers("${share:0.05,${steps:}} of ${steps}")
    '${gossip.share:0.05,${gossip.steps:}} of ${steps}'
    """
    return _CALL.sub(lambda call: call[0] if OmegaConf.has_resolver(call[1]) else f"${{gossip.{call[1]}:", text)


def prefix_names(file: ConfigResult, config_exists: Callable[[str], bool]) -> None:
    """Give today's names to the values and the defaults list of a loaded file, in place."""
    _prefix_values(file.config, OmegaConf.to_container(file.config))
    for default in file.defaults_list or ():
        if isinstance(default, GroupDefault) and isinstance(default.value, str):
            default.value = prefix_resolvers(default.value)
        elif isinstance(default, ConfigDefault) and default.path == "schema" and not config_exists("schema"):
            default.path = "gossip_schema"


def _prefix_values(config: Any, plain: Any) -> None:
    for key, value in plain.items() if isinstance(plain, dict) else enumerate(plain):
        if isinstance(value, dict | list):
            _prefix_values(config[key], value)
        elif isinstance(value, str) and (prefixed := prefix_resolvers(value)) != value:
            with flag_override(config, "readonly", False):
                config[key] = prefixed
