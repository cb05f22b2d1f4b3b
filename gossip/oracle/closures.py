"""Deep copies of models whose lambdas and hooks refer to the model's own layers."""

import contextlib
import copy
import operator
from collections.abc import Iterator
from functools import partial, update_wrapper
from types import CellType, FunctionType, MethodType
from typing import Any

from torch import nn

from gossip.utils.new_types import FrozenDict

Visited = dict[int, tuple[Any, Any]]  # id → an object, held so that its id stays unique, and its counterpart


def deep_copy(model: nn.Module, memo: dict[int, Any] | None = None) -> nn.Module:
    """Return a deep copy whose functions refer to the copy. Those of `copy.deepcopy` still call the original's layers.

    What a function has captured outside the model stays shared, and so do global variables.
    """
    memo = {} if memo is None else memo
    model = copy.deepcopy(model, memo)
    visited: Visited = {}
    for table in _list_tables(model):
        table.update({key: _redirect(value, memo, visited) for key, value in table.items()})
    return model


def has_closures(model: nn.Module) -> bool:
    """Return whether a function among the model's attributes and hooks has captured one of its layers or parameters."""
    memo: dict[int, Any] = dict.fromkeys(map(id, [*model.modules(), *model.parameters()]), object)
    functions = (value for table in _list_tables(model) for value in table.values() if isinstance(value, FunctionType))
    return any(_redirect(function, memo, {}) is not function for function in functions)


def _list_tables(model: nn.Module) -> Iterator[dict[Any, Any]]:
    """Yield the hooks and the attributes of every module."""
    for attributes in map(vars, model.modules()):
        yield from (table for name, table in attributes.items() if name.endswith("_hooks") and isinstance(table, dict))
        yield attributes


def _redirect(value: Any, memo: dict[int, Any], visited: Visited) -> Any:
    """Return a counterpart of `value` that refers to the copies in `memo`, or `value` itself if it needs none."""
    if id(value) in memo:
        return memo[id(value)]
    if type(value) not in (FunctionType, CellType, MethodType, partial, tuple, list, dict, FrozenDict):
        return value
    if id(value) not in visited:
        visited[id(value)] = value, value  # ends a cycle
        parts = _take_apart(value)
        redirected = [_redirect(part, memo, visited) for part in parts]
        if any(map(operator.is_not, parts, redirected)):
            visited[id(value)] = value, _rebuild(value, redirected)
    return visited[id(value)][1]


def _take_apart(value: Any) -> list[Any]:
    """Return the objects to which a function or a container refers."""
    if isinstance(value, FunctionType):
        return [value.__defaults__, value.__closure__, value.__kwdefaults__]
    if isinstance(value, CellType):
        with contextlib.suppress(ValueError):  # the variable is not assigned
            return [value.cell_contents]
        return []
    if isinstance(value, MethodType):
        return [value.__func__, value.__self__]
    if isinstance(value, partial):
        return [value.func, value.args, value.keywords]
    return list(value.values() if isinstance(value, dict | FrozenDict) else value)


def _rebuild(value: Any, parts: list[Any]) -> Any:
    """Return an object like `value` that has these parts."""
    if isinstance(value, FunctionType):
        defaults, closure, keyword_defaults = parts
        function = FunctionType(value.__code__, value.__globals__, None, defaults, closure)
        function.__kwdefaults__ = keyword_defaults
        update_wrapper(function, value)
        function.__dict__ = dict(vars(value))  # a new `__wrapped__` would keep the original model alive
        return function
    if isinstance(value, CellType | MethodType):
        return type(value)(*parts)
    if isinstance(value, partial):
        function, args, keywords = parts
        rebuilt = partial(function, *args, **keywords)
        vars(rebuilt).update(vars(value))
        return rebuilt
    return type(value)(zip(value, parts) if isinstance(value, dict | FrozenDict) else parts)
