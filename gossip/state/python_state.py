"""Saves and restores an optimizer's state besides its buffers: Python values in its state or attributes, and inner optimizers."""

import copy
from collections.abc import Container, Iterator, Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.optim import Optimizer

from graphs.origin import is_defined_in

_SCALARS = (type(None), bool, int, float, str, np.number, np.bool_)
_OF_TORCH = {  # attributes that torch or this library gives to any optimizer
    "defaults",
    "state",
    "param_groups",
    "row_layout",
    "step",
    "_opt_called",
    "_warned_capturable_if_run_uncaptured",
    "_zero_grad_profile_name",
}


def is_from_library(part: object) -> bool:
    """Return whether torch or this library defines an optimizer or hook, which therefore keeps all its state in buffers."""
    return is_defined_in(part, "torch.optim", "gossip.state")


def capture_python_state(optimizer: Any, buffers: Container[str] = (), for_file: bool = True) -> dict[str, Any]:
    """Return copies of what an optimizer of one parameter holds besides `buffers` and its options. Empty parts are omitted.

    The part "state" has other entries of the parameter's state, "attributes" has attributes of plain types, and "inner" has
    the optimizers among the attributes. "parts" has the numbers of the optimizers inside `ByShape`. With `for_file`, entries of
    types that a checkpoint cannot hold are left out.

    >>> p = torch.zeros(1)
    >>> optimizer = torch.optim.SGD([p])
    >>> optimizer.state[p] = {"momentum_buffer": torch.ones(1), "calls": 3}
    >>> capture_python_state(optimizer, buffers={"momentum_buffer"})
    {'state': {'calls': 3}}
    """
    state = {name: value for name, value in get_state(optimizer).items() if name not in buffers}
    attributes = get_own_attributes(optimizer)
    parts = {
        "state": {name: copy_value(value) for name, value in state.items() if not for_file or is_plain(value)},
        "attributes": {name: copy_value(value) for name, value in attributes.items() if is_plain(value)},
        "inner": {
            name: _capture_inner(value, optimizer, for_file)
            for name, value in attributes.items()
            if isinstance(value, Optimizer) and _steps_same_parameter(value, optimizer)
        },
    }
    if is_from_library(optimizer) and hasattr(optimizer, "capture_parts"):
        parts["parts"] = optimizer.capture_parts()
    return {name: part for name, part in parts.items() if part}


def _capture_inner(inner: Optimizer, outer: Any, for_file: bool) -> dict[str, Any]:
    shared = get_state(inner) if inner.state is outer.state else ()
    saved = capture_python_state(inner, shared, for_file)
    if inner.param_groups[0] is not outer.param_groups[0]:
        saved["group"] = {key: value for key, value in copy_options(inner).items() if is_plain(value)}
    return saved


def restore_python_state(optimizer: Any, saved: Mapping[str, Any]) -> None:
    """Restore copies of the parts from `capture_python_state`, and of the options in the part "group"."""
    (p,) = optimizer.param_groups[0]["params"]
    optimizer.param_groups[0].update(copy_value(saved.get("group", {}), p.device))
    if "state" in saved:
        optimizer.state[p].update(copy_value(saved["state"], p.device))
    if "attributes" in saved:
        vars(optimizer).update(copy_value(saved["attributes"], p.device))
    for name, inner in saved.get("inner", {}).items():
        restore_python_state(getattr(optimizer, name), inner)
    if "parts" in saved:
        optimizer.restore_parts(saved["parts"])


def get_state(optimizer: Any) -> dict[str, Any]:
    """Return the state of an optimizer's only parameter."""
    return optimizer.state.get(optimizer.param_groups[0]["params"][0], {})


def get_own_attributes(optimizer: Any) -> dict[str, Any]:
    """Return the attributes that a user-defined optimizer has in addition to those of every optimizer."""
    if is_from_library(optimizer):
        return {}
    attributes = vars(optimizer).items()
    return {name: value for name, value in attributes if name not in _OF_TORCH and not name.startswith("_optimizer_")}


def copy_options(optimizer: Any) -> dict[str, Any]:
    """Return the entries of the parameter group without the parameters. Values of plain types are copied."""
    options = optimizer.param_groups[0].items()
    return {key: copy_value(value) if is_plain(value) else value for key, value in options if key != "params"}


def find_changes(before: Mapping[str, Any], after: Mapping[str, Any]) -> dict[str, Any]:
    """Return the entries of `after` that `before` lacks, or has with another value.

    >>> find_changes({"lr": 0.1, "k": 0}, {"lr": 0.1, "k": 1})
    {'k': 1}
    """
    return {key: value for key, value in after.items() if key not in before or not _are_equal(before[key], value)}


def is_plain(value: Any) -> bool:
    """Return whether a value holds only numbers, strings and tensors in lists, tuples and dicts. A Parameter does not count."""
    return all(isinstance(item, _SCALARS) or type(item) is Tensor for item in _flatten(value))


def has_tensor_with_axes(value: Any) -> bool:
    """Return whether nested lists, tuples and dicts contain a tensor that is not a scalar."""
    return any(isinstance(item, Tensor) and item.ndim for item in _flatten(value))


def copy_value(value: Any, device: torch.device | None = None) -> Any:
    """Return a deep copy. If a device is given, tensors that are not scalars are moved to it."""
    if isinstance(value, _SCALARS):
        return value
    if isinstance(value, Tensor):
        return value.detach().to(device if value.ndim else None, copy=True)
    if type(value) is dict:
        return {key: copy_value(item, device) for key, item in value.items()}
    if type(value) in (list, tuple):
        return type(value)(copy_value(item, device) for item in value)
    return copy.deepcopy(value)


def _flatten(value: Any) -> Iterator[Any]:
    if type(value) not in (dict, list, tuple):
        yield value
        return
    items = value.items() if type(value) is dict else value
    for item in items:
        yield from _flatten(item)


def _are_equal(a: Any, b: Any) -> bool:
    if a is b:
        return True
    if type(a) is not type(b):
        return False
    if isinstance(a, Tensor):
        return torch.equal(a, b)
    if type(a) is dict:
        return a.keys() == b.keys() and not find_changes(a, b)
    if type(a) in (list, tuple):
        return len(a) == len(b) and all(map(_are_equal, a, b))
    return isinstance(a, _SCALARS) and bool(a == b)


def _steps_same_parameter(inner: Optimizer, outer: Any) -> bool:
    params = [p for group in inner.param_groups for p in group["params"]]
    return inner is not outer and len(params) == 1 and params[0] is outer.param_groups[0]["params"][0]
