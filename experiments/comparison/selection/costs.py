"""Gives equal parts of cost models one spelling. The node of a cost object that no config file can build lacks its defaults."""

import dataclasses
from typing import Any

from experiments.comparison.selection import labels
from experiments.comparison.selection.versions import with_key
from experiments.record.provenance.effective import class_of
from experiments.record.provenance.user_code import is_user_code
from experiments.record.records import Run


def spell_out_costs(runs: list[Run]) -> list[Run]:
    """Add the defaults to all cost models, if one of them is such a node."""
    if not any(labels.has(run.config, "cost._convert_") for run in runs):
        return runs
    return [with_key(run, "cost", _add_defaults(run.config["cost"])) if "cost" in run.config else run for run in runs]


def _add_defaults(node: Any) -> Any:
    import gossip  # here, as other records are compared without torch

    if dataclasses.is_dataclass(node):  # a default
        node = {"_target_": f"gossip.{type(node).__name__}", **vars(node)}
    name = class_of(node)
    package = gossip if name in ("Cost", "Links") else gossip.work
    if not dataclasses.is_dataclass(cls := getattr(package, name, None)) or is_user_code(node):
        return list(node) if isinstance(node, tuple) else node
    defaults = {each.name: each.default for each in dataclasses.fields(cls) if each.default is not dataclasses.MISSING}
    options = {key: _add_defaults(value) for key, value in (defaults | node).items() if key != "_convert_"}
    return options | {"_target_": f"gossip.{name}" if package is gossip else f"gossip.work.{name}"}
