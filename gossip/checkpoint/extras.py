"""Stores a `Namespace`, `Path`, `torch.device` or `frozendict` among the extras as plain values, which load without code."""

import builtins
from argparse import Namespace
from collections.abc import Callable
from pathlib import Path, PurePath
from types import SimpleNamespace
from typing import Any

import torch

from gossip.checkpoint.lazy import map_tensors
from gossip.utils.new_types import FrozenDict

_MARK = "gossip: object"
_BUILDERS: dict[str, Callable[[Any], Any]] = {
    "Namespace": lambda fields: Namespace(**fields),
    "SimpleNamespace": lambda fields: SimpleNamespace(**fields),
    "Path": Path,
    "device": torch.device,
    "frozendict": getattr(builtins, "frozendict", dict),
}


def encode_objects(value: Any) -> Any:
    """Replace each such object in a nested value by a tuple (marker, type name, content).

    >>> encode_objects({"out": Path("runs")})
    {'out': ('gossip: object', 'Path', 'runs')}
    >>> decode_objects(encode_objects([Namespace(lr=0.1, device=torch.device("cpu"))]))
    [Namespace(lr=0.1, device=device(type='cpu'))]
    """

    def encode(item: Any) -> tuple[str, str, Any]:
        if isinstance(item, PurePath):
            return _MARK, "Path", str(item)
        if isinstance(item, torch.device):
            return _MARK, "device", str(item)
        if isinstance(item, FrozenDict):
            return _MARK, "frozendict", encode_objects(dict(item))
        kind = "Namespace" if isinstance(item, Namespace) else "SimpleNamespace"
        return _MARK, kind, encode_objects(vars(item))

    kinds = (Namespace, SimpleNamespace, PurePath, torch.device, FrozenDict)
    return map_tensors(encode, value, where=lambda item: isinstance(item, kinds))


def decode_objects(value: Any) -> Any:
    """Rebuild the objects that `encode_objects` has replaced in a nested value."""

    def is_encoded(item: Any) -> bool:
        return type(item) is tuple and len(item) == 3 and isinstance(item[0], str) and item[0] == _MARK

    return map_tensors(lambda item: _BUILDERS[item[1]](decode_objects(item[2])), value, where=is_encoded)


def convert_extras(table: dict[str, Any], convert: Callable[[Any], Any]) -> dict[str, Any]:
    """Return a checkpoint dictionary with `convert` applied to the extras of each worker."""
    workers = table.get("workers")
    if not isinstance(workers, list) or not all(isinstance(each, dict) and "extra" in each for each in workers):
        return table
    return table | {"workers": [worker | {"extra": convert(worker["extra"])} for worker in workers]}


def list_items(name: str, value: Any) -> list[tuple[str, Any]]:
    """Return the direct items of a container called `name`, each with the Python expression that accesses it.

    >>> list_items("args", Namespace(lr=0.1)), list_items("sizes", {"train": 5})
    ([('args.lr', 0.1)], [("sizes['train']", 5)])
    """
    if isinstance(value, Namespace | SimpleNamespace):
        return [(f"{name}.{key}", item) for key, item in vars(value).items()]
    if isinstance(value, dict | FrozenDict):
        return [(f"{name}[{key!r}]", item) for key, item in value.items()]
    if isinstance(value, list | tuple):
        return [(f"{name}[{i}]", item) for i, item in enumerate(value)]
    return []
