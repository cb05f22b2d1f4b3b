"""Saves the generators and the variables that a user's function can reach, so that a trial call leaves no trace in them."""

import contextlib
import dis
import gc
import logging
import queue
import random
import sys
from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from types import CellType, CodeType, FunctionType, MethodType, ModuleType
from typing import Any

import numpy as np
import torch
from torch import Tensor

from graphs._origin import is_defined_in

_MOST_OBJECTS = 200_000
_MOST_BYTES = 2**28
_LIBRARIES = sys.stdlib_module_names | {"torch", "numpy", "scipy", "networkx", "pandas"}
_GENERATORS = random.Random | np.random.RandomState | np.random.BitGenerator | torch.Generator
_CONSUMED = Iterator | queue.Queue | queue.SimpleQueue | np.random.SeedSequence  # an open file is an iterator


def ignores_argument(function: Callable[..., Any]) -> bool:
    """Return whether the code of a plain function or a method never names its first argument."""
    if not isinstance(function, FunctionType | MethodType) or not (code := getattr(function, "__code__", None)):
        return False
    argument = set(code.co_varnames[isinstance(function, MethodType) :][:1])
    operands = (step.argval for step in dis.get_instructions(code))
    return not any(argument.intersection(each if isinstance(each, tuple) else (each,)) for each in operands)


def only_looks_up(function: Callable[..., Any]) -> bool:
    """Return whether a function ignores its argument and neither calls nor assigns anything, so that it needs no trial."""
    acting = ("CALL", "STORE", "FOR_ITER")
    return ignores_argument(function) and not any(
        step.opname.startswith(acting) for step in dis.get_instructions(function)
    )


def save_state(function: Callable[..., Any]) -> contextlib.ExitStack | None:
    """Return a context whose exit restores all that `function` can reach. Return None for an iterator, or for much data."""
    items = _list_reachable(function)
    if items is None or sum(item.nbytes for item in items if _is_dense(item)) > _MOST_BYTES:
        return None
    undo = contextlib.ExitStack()
    for restore in filter(None, map(_save, items)):
        undo.callback(restore)
    return undo


def _list_reachable(function: Callable[..., Any]) -> list[Any] | None:
    found: dict[Any, Any] = {}
    names: set[str] = set()  # of a module, only what some code names is followed
    pending: list[Any] = [
        function,
        random.random,
        np.random.random,
        torch.default_generator,
        torch.cuda.default_generators,
    ]
    while pending:
        item = pending.pop()
        key = (id(item), len(names)) if isinstance(item, ModuleType) else id(item)
        if key in found or isinstance(item, str | int | float | logging.Logger):
            continue
        if isinstance(item, _CONSUMED) or len(found) > _MOST_OBJECTS:
            return None
        found[key] = item
        if isinstance(item, FunctionType):
            pending += [item.__closure__, item.__defaults__, item.__kwdefaults__, vars(item)]
            if not _is_library(item):
                names |= (own_names := _list_names(item.__code__))
                found[id(item.__globals__)] = item.__globals__
                pending += map(item.__globals__.get, own_names)
        elif isinstance(item, ModuleType):
            if not _is_library(item):
                found[id(vars(item))] = vars(item)
                pending += map(vars(item).get, names)
        elif isinstance(item, type):
            if not _is_library(item):
                pending += [each for name, each in vars(item).items() if callable(each) or name[:2] != "__"]
                pending += item.__bases__
        elif isinstance(item, np.random.Generator):
            pending.append(item.bit_generator)
        elif type(item) is partial:  # once its `__dict__` exists, a partial of it is no longer flattened
            pending += gc.get_referents(item)
        elif not isinstance(item, _GENERATORS):
            pending += [getattr(item, "__dict__", None), *gc.get_referents(item)]
    return list(found.values())


def _is_library(item: Any) -> bool:
    module = item.__name__ if isinstance(item, ModuleType) else str(item.__module__)
    is_ours = item is sys.modules["graphs"] or is_defined_in(item, "graphs", "gossip")
    return is_ours or (module != "__main__" and module.partition(".")[0] in _LIBRARIES)


def _list_names(code: CodeType) -> set[str]:
    return set(code.co_names).union(*(_list_names(each) for each in code.co_consts if isinstance(each, CodeType)))


def _is_dense(item: Any) -> bool:
    if isinstance(item, Tensor):
        return item.layout == torch.strided and item.is_contiguous()
    return isinstance(item, np.ndarray) and item.flags.writeable


def _save(item: Any) -> Callable[[], object] | None:
    """Return a function that gives the object its present content again, or None if it has none that can change."""
    if isinstance(item, np.random.RandomState):
        return partial(item.set_state, item.get_state(legacy=False))
    if isinstance(item, torch.Generator):
        return partial(item.set_state, item.get_state())
    if isinstance(item, np.random.BitGenerator):
        return partial(setattr, item, "state", item.state)
    if isinstance(item, random.Random) and not isinstance(item, random.SystemRandom):
        return partial(item.setstate, item.getstate())
    if isinstance(item, CellType):
        with contextlib.suppress(ValueError):  # not assigned yet
            return partial(setattr, item, "cell_contents", item.cell_contents)
    if _is_dense(item):
        return (
            partial(item.data.copy_, item.data.clone())
            if isinstance(item, Tensor)
            else partial(np.copyto, item, item.copy())
        )
    if isinstance(item, dict | list | set | deque):
        return partial(_refill, item, _list_content(item))
    if isinstance(item, type) and not _is_library(item):
        return partial(_reset_attributes, item, dict(vars(item)))
    return None


def _list_content(container: Any) -> list[Any]:
    return [*container, *container.values()] if isinstance(container, dict) else list(container)


def _refill(container: Any, content: list[Any]) -> None:
    if list(map(id, _list_content(container))) == list(map(id, content)):
        return
    if isinstance(container, dict):
        saved = dict(zip(content, content[len(content) // 2 :]))
        has_order = list(container)[: len(saved)] == list(saved)  # a module's variables must not vanish for a moment
        for key in container.keys() - (saved if has_order else ()):
            del container[key]
        for key, value in saved.items():
            container[key] = value
    else:
        container.clear()
        (container.update if isinstance(container, set) else container.extend)(content)


def _reset_attributes(cls: type, attributes: dict[str, Any]) -> None:
    for name, value in attributes.items():
        if vars(cls).get(name) is not value:
            setattr(cls, name, value)
