"""Writes an object that `experiments.run` gets for a config group as the node from which a record can build it again."""

import contextlib
import dataclasses
import re
from collections.abc import Mapping
from pathlib import PurePath
from typing import Any

import numpy as np
from hydra.utils import instantiate
from omegaconf import DictConfig, OmegaConf, flag_override
from torch import Tensor

import gossip
from experiments.config.options import compose_cached
from experiments.config.validation.schema import CONF
from experiments.record.provenance.python_objects import _find_import_path
from experiments.run_config import Node, resolve_target
from gossip.byzantine.attacks import Attack
from gossip.faults import Fault
from graphs.numbers import _to_python

_CLASSES: dict[str, Any] = {
    "cost": gossip.Cost,
    "clock": gossip.Asynchronous,
    "faults": gossip.Faults | Fault,
    "attack": Attack,
}
_LARGEST = 64 * 64  # the most numbers in a table


def make_node(group: str, value: Any) -> Node | None:
    """Return the node of a cost model, a clock, faults or an attack, or None if `value` is no such object for `group`.

    >>> make_node("faults", gossip.faults.Drop(0.2))
    {'_target_': 'gossip.faults.Drop', 'p': 0.2}
    """
    if group == "faults" and isinstance(value, list | tuple):
        value = gossip.Faults(value) if not value or any(isinstance(each, Fault) for each in value) else value
    if not isinstance(value, _CLASSES.get(group, ())):
        return None
    try:
        node = _to_plain(value) | {"_convert_": "all"}
        if _to_plain(instantiate(node)) != _to_plain(value):
            raise TypeError("its fields do not build it again")
    except Exception as error:  # Hydra wraps the errors of a user's class
        reason = str(error).partition("\n")[0]
        raise ValueError(
            f"{group}=… cannot be written into the run's config: {reason}. Build it from dataclasses at the top level of "
            "a module, or use gossip.simulate."
        ) from error
    return find_built_in_node(group, value) or node


def find_built_in_node(group: str, value: Any) -> Node | None:
    """Return the node of the built-in choice that can build `value`, with its options, so that both have one identity.

    >>> find_built_in_node("compressor", gossip.Sign(bucket=64))
    {'_target_': 'gossip.Sign', 'bucket': 64}
    """
    for file in sorted((CONF / group).glob("*.yaml")):
        target = re.search(r"^_target_: (\S+)", file.read_text(encoding="utf-8"), re.MULTILINE)
        if target and resolve_target(target[1]) is type(value):
            node = OmegaConf.to_container(compose_cached((f"{group}={file.stem}",))[group])
            with contextlib.suppress(TypeError):
                return _fill(node, value)
    return None


def with_nodes(config: DictConfig, nodes: Mapping[str, Node]) -> DictConfig:
    """Put these nodes into a composed config, in place of its choices, and return it."""
    with flag_override(config, ["readonly", "struct"], [False, False]):
        config.update(nodes)
    return config


def _fill(node: Any, value: Any) -> Node:
    """Return a config file's node with the fields of `value`. Raise TypeError if it has another class or lacks a field."""
    if resolve_target(node["_target_"]) is not type(value) or _to_plain(value).keys() - node.keys():
        raise TypeError("the node cannot build it")
    filled = dict(node)
    for field in dataclasses.fields(value):
        if field.name in node:
            inner = node[field.name]
            member = getattr(value, field.name)
            filled[field.name] = _fill(inner, member) if isinstance(inner, dict) else _to_plain(member, field.type)
    return filled


def _to_plain(value: Any, annotation: object = None) -> Any:
    """Return the plain data from which Hydra builds `value`. Raise TypeError if there is none."""
    is_table = isinstance(value, Tensor | np.ndarray) and "Sequence" in str(annotation)  # the field also takes a list
    if isinstance(value, np.generic) or (is_table and np.prod(value.shape) <= _LARGEST):
        return value.tolist()
    if isinstance(value, list | tuple | range):
        return [_to_plain(each) for each in value]
    if isinstance(value, PurePath):
        return str(value)
    if isinstance(value, str | int | float | None):
        return value
    builder = next(cls for cls in type(value).__mro__ if "__init__" in vars(cls))
    if "__dataclass_fields__" not in vars(builder):
        raise TypeError(f"it holds a {type(value).__name__}")
    node = {"_target_": _find_import_path(type(value))}
    for field in dataclasses.fields(value):
        member = getattr(value, field.name)
        # Defaults are left out, so that a new field does not change the run's identity.
        if field.init and repr(_to_python(member)) != repr(field.default):
            node[field.name] = _to_plain(member, field.type)
    return node
