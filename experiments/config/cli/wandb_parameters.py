"""Translates the parameters of a W&B sweep, which are Python values and may be nested, into Hydra's overrides."""

import ast
import re
from collections.abc import Mapping
from typing import Any

from hydra.core.override_parser.overrides_parser import OverridesParser
from hydra.errors import HydraException

from experiments._overrides import split_override
from experiments.record.provenance.settings import format_override


def format_parameter(key: str, value: Any) -> list[str]:
    """Return the overrides that set `key` to `value`. Text that is valid in Hydra's syntax keeps its meaning there.

    >>> format_parameter("task", {"model": {"hidden": [64, None]}, "path": "a (1).csv", "seed": "${seed}"})
    ['task.model.hidden=[64, null]', 'task.path="a (1).csv"', 'task.seed=${seed}']
    """
    if isinstance(value, Mapping):
        return [override for name, inner in value.items() for override in format_parameter(f"{key}.{name}", inner)]
    if isinstance(value, str | float):
        try:
            OverridesParser.create().parse_override(f"key={value}")
            return [f"{key}={value}"]
        except HydraException:
            pass
    return [format_override(key, value)]


def expand_nested(argument: str) -> list[str]:
    """Expand a dict in Python's or JSON's syntax, which Hydra cannot read, into one argument for each of its values.

    >>> expand_nested("optimizer={'lr': 0.05, 'nesterov': True}"), expand_nested("names={a: 1}")
    (['optimizer.lr=0.05', 'optimizer.nesterov=true'], ['names={a: 1}'])
    """
    key, text = split_override(argument)
    if not re.match(r"""\{\s*['"]""", text):
        return [argument]
    try:
        value = ast.literal_eval(text)
        return format_parameter(key, value) if isinstance(value, dict) else [argument]
    except ValueError, SyntaxError, TypeError, RecursionError, MemoryError:  # Hydra reports it
        return [argument]
