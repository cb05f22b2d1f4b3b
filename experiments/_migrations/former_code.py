"""Computes the values of `code` that earlier releases gave to the same classes of a script or notebook.

A run from Python lists them in its header as `former_codes`, so that earlier runs share its row and resume without a caveat.
"""

import copy
import dataclasses
import inspect
import sys
from collections.abc import Mapping
from functools import partial
from typing import Any

import torch

from experiments._migrations.added_options import INHERITED_OPTIONS
from experiments._migrations.injected_code import OF_EMPTY_SUBCLASSES, add_injected_new
from experiments.config.code_version import compute_version
from experiments.record.provenance.python_objects import list_definitions
from experiments.record.provenance.user_code import list_code_names


def list_former_versions(config: Mapping[str, Any]) -> list[str]:
    """Return the other versions that this config's code may have had. The user may have set `code`, which then has none."""
    names = [name.removeprefix("__main__.") for name in list_code_names(config) if name.startswith("__main__.")]
    if not names or config["code"] != compute_version(config):
        return []
    stepping = partial(_add_inherited_step, named=[getattr(sys.modules["__main__"], name, None) for name in names])
    ways = [stepping, _list_without_newer_fields, lambda cls: stepping(cls) | _list_without_newer_fields(cls)]
    ways += [lambda cls, way=way: add_injected_new(cls, way(cls)) for way in (list_definitions, *ways)]
    versions = {version for way in ways if (version := compute_version(config, way))} - {config["code"]}
    return sorted(versions | OF_EMPTY_SUBCLASSES if versions & OF_EMPTY_SUBCLASSES else versions)


def _add_inherited_step(cls: type, named: list[Any]) -> dict[str, Any]:
    """Before 0.15.0, the `step` counted that torch copies into a subclass when its first object is made."""
    members = list_definitions(cls)
    if issubclass(cls, torch.optim.Optimizer) and any(cls is each for each in named):
        members.setdefault("step", cls.step)
    return members


def _list_without_newer_fields(cls: Any) -> dict[str, Any]:
    """Return the members of a class, with the methods that `dataclass` generated before it inherited the newer fields."""
    members = list_definitions(cls)
    if "__dataclass_params__" not in members or INHERITED_OPTIONS.keys().isdisjoint(cls.__dataclass_fields__):
        return members
    fields = [
        (each.name, each.type, copy.copy(each))
        for each in dataclasses.fields(cls)
        if each.name not in INHERITED_OPTIONS
    ]
    options = {
        name: getattr(cls.__dataclass_params__, name) for name in ("init", "eq", "order", "unsafe_hash", "frozen")
    }
    namespace = {"__post_init__": None} if hasattr(cls, "__post_init__") else {}
    former = vars(dataclasses.make_dataclass(cls.__name__, fields, namespace=namespace, **options))
    return {name: former.get(name) if _is_generated(member) else member for name, member in members.items()}


def _is_generated(member: Any) -> bool:
    return inspect.isfunction(member) and inspect.unwrap(member).__code__.co_qualname.startswith("__create_fn__")
