"""The rules of `precedence` that earlier releases had. sweep.json stores their names.

Under `IN_ORDER`, the rules of 0.9.0, a recipe file stands for its overrides at its place. Under `NAME_RESETS_MODEL`, those
before, `task.model=NAME` also discards all earlier options of the model.
"""

import logging
from collections.abc import Mapping, Sequence
from typing import Any

from experiments._overrides import read_key, read_path

log = logging.getLogger(__name__)
IN_ORDER = "in_order"
NAME_RESETS_MODEL = "name_resets_model"


def read_rules(definition: Mapping[str, Any]) -> str:
    """Return the rules under which the jobs of a sweep.json are arranged."""
    return definition.get("precedence", IN_ORDER)


def keeps_model_name(rules: str) -> bool:
    """Return whether `task.model=NAME` stays an override, instead of becoming the choice of a file."""
    return rules == NAME_RESETS_MODEL


def list_applied(overrides: list[str], rules: str) -> list[str]:
    """Return the arranged overrides that these rules do not discard."""
    return reset_model(overrides) if rules == NAME_RESETS_MODEL else overrides


def reset_model(overrides: Sequence[str]) -> list[str]:
    """Remove the options of a model that precede the last `task.model=NAME`."""
    last = max((k for k, text in enumerate(overrides) if read_key(text) == "task.model"), default=0)
    return [text for k, text in enumerate(overrides) if k >= last or not read_path(text).startswith("task.model.")]


def report_former_rules(what: str, folder_option: str) -> None:
    """Say that a stored sweep or search gets other options than a new one would."""
    log.warning(
        "This %s keeps the rules of the release that began it, under which the order of a recipe file, a model's name and the "
        "other options decides which of them apply. For today's rules, give it a new folder (%s).",
        what,
        folder_option,
    )
