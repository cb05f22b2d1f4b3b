"""Reads the options of an optimizer from the state that a checkpoint holds."""

from collections.abc import Mapping
from typing import Any


def with_saved_numbers(built: Mapping[str, Any], saved: Mapping[str, Any]) -> dict[str, Any]:
    """Return a header's `built_optimizer` with the numbers that the state of an optimizer and its scheduler has instead.

    >>> with_saved_numbers({"lr": 0.5, "momentum": 0.9}, {"group": {"lr": 0.1, "momentum": 0.9, "dampening": 0}})
    {'lr': 0.1, 'momentum': 0.9}
    """

    def replace_numbers(node: Mapping[str, Any], values: Mapping[str, Any]) -> dict[str, Any]:
        numbers = {key: value for key, value in values.items() if key in node and isinstance(value, int | float)}
        return dict(node) | {key: value for key, value in numbers.items() if value != node[key]}

    group, scheduler = saved.get("group") or {}, saved.get("scheduler") or {}
    group = group | {"foreach": None, "capturable": None}  # `LocalOptimizer` sets these
    if not group.get("weight_decay"):  # it is also 0 if the run applies it itself, to exempt some parameters
        group = group | {"weight_decay": None}
    if scheduler:  # it changes the rate, and a cyclic one also the momentum
        group = group | {"lr": group.get("initial_lr"), "momentum": None}
    node = replace_numbers(built, group)
    if "scheduler" in built:
        node["scheduler"] = replace_numbers(built["scheduler"], scheduler)
    return node
