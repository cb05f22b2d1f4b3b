"""Keeps the audit away from the user's objects: it copies models completely, and restores what a copy cannot own.

These copies are the audit's reference, so they share no code with the simulator's `copied`.
"""

import contextlib
import copy
import logging
import operator
import random
from collections.abc import Callable, Generator, Iterable
from functools import partial
from types import CellType, FunctionType, MethodType, ModuleType
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from gossip.utils.new_types import FrozenDict, resolve_imports_of

TENSOR_HOOKS = {"_backward_hooks": "register_hook", "_post_accumulate_grad_hooks": "register_post_accumulate_grad_hook"}
_ATOMS = {bool, int, float, str, bytes, type(None)}


def list_reachable(root: Any) -> list[Any]:
    """Return the objects that `root` holds in containers, attributes, closures and hooks."""
    found: dict[int, Any] = {}
    pending = [root]
    while pending:
        item = pending.pop()
        if type(item) in _ATOMS or id(item) in found:
            continue
        found[id(item)] = item
        if not _is_shared(item):
            pending.extend(_list_children(item))
    return list(found.values())


def _is_shared(item: Any) -> bool:
    """Return whether copies keep the object itself: code, a sentinel, or the owner of a resource such as a file."""
    if isinstance(item, FunctionType):
        return "<" not in item.__code__.co_qualname  # neither a lambda nor a local function
    if isinstance(item, type | ModuleType | logging.Logger) or type(item) is object:
        return True
    return hasattr(type(item), "__del__") and not isinstance(item, nn.Module)


def _list_children(item: Any) -> Iterable[Any]:
    if isinstance(item, dict | FrozenDict):
        return item.values()
    if isinstance(item, list | tuple | set | frozenset):
        return item
    if isinstance(item, FunctionType):
        return *(item.__closure__ or ()), item.__defaults__, item.__kwdefaults__
    if isinstance(item, CellType) and item != CellType():
        return [item.cell_contents]
    if isinstance(item, MethodType):
        return item.__self__, item.__func__
    if isinstance(item, partial):
        return item.func, item.args, item.keywords
    if isinstance(item, Tensor):
        return [getattr(item, table) for table in TENSOR_HOOKS]
    return getattr(item, "__dict__", {}).values()


def clone(root: Any, reachable: list[Any]) -> Any:
    """Copy `root` to the CPU. Unlike `deepcopy`, also copy closures, the hooks of tensors, and views of parameters."""
    memo: dict[int, Any] = {id(item): item for item in reachable if _is_shared(item)}
    memo |= {id(item): torch.device("cpu") for item in reachable if isinstance(item, torch.device)}
    cells = [item for item in reachable if isinstance(item, CellType)]
    memo |= {id(cell): CellType() for cell in cells}
    functions = [item for item in reachable if isinstance(item, FunctionType) and id(item) not in memo]
    for function in functions:
        closure = tuple(memo[id(cell)] for cell in function.__closure__ or ())
        memo[id(function)] = FunctionType(function.__code__, function.__globals__, closure=closure)
    tensors = [item for item in reachable if type(item) in (Tensor, nn.Parameter)]
    for tensor in sorted(tensors, key=lambda tensor: not tensor.is_leaf):
        memo[id(tensor)] = _clone_tensor(tensor, memo)

    # `deepcopy` keeps a function even if its memo has a copy.
    redirect = partial(_redirect, {id(function): memo[id(function)] for function in functions})

    def deepcopy(item: Any) -> Any:
        return redirect(copy.deepcopy(item, memo))

    result = deepcopy(root)
    for cell in cells:
        for contents in _list_children(cell):
            memo[id(cell)].cell_contents = deepcopy(contents)
    for function in functions:
        for name in ("__defaults__", "__kwdefaults__", "__dict__"):
            setattr(memo[id(function)], name, deepcopy(getattr(function, name)))
    for tensor in tensors:
        new = memo[id(tensor)]
        vars(new).update(copy.deepcopy(vars(tensor), memo))
        for table, register in TENSOR_HOOKS.items():
            for hook in (getattr(tensor, table) or {}).values():
                if new.requires_grad:
                    getattr(new, register)(deepcopy(hook))
    for item in reachable:
        if (new := memo.get(id(item), item)) is not item:
            _redirect_contents(new, redirect)
    return result


def _redirect(copies: dict[int, Any], item: Any) -> Any:
    """Return the copy of a function, or an immutable object that holds such copies. Any other object is returned as it is."""
    if isinstance(item, MethodType):
        return MethodType(_redirect(copies, item.__func__), item.__self__)
    if isinstance(item, tuple | frozenset | FrozenDict):
        old = list(_list_children(item))
        new = [_redirect(copies, each) for each in old]
        if any(map(operator.is_not, old, new)):
            return getattr(item, "_make", type(item))(zip(item, new) if isinstance(item, FrozenDict) else new)
    return copies.get(id(item), item)


def _redirect_contents(item: Any, redirect: Callable[[Any], Any]) -> None:
    """Put the copies of functions into a mutable container or an object."""
    if isinstance(item, partial):
        keywords = {name: redirect(each) for name, each in item.keywords.items()}
        item.__setstate__((redirect(item.func), redirect(item.args), keywords, vars(item)))  # type: ignore[attr-defined]
    elif isinstance(item, set):
        members = list(map(redirect, item))
        item.clear()
        item.update(members)
    else:
        table = item if isinstance(item, dict | list) else getattr(item, "__dict__", {})
        for key, value in list(enumerate(table) if isinstance(table, list) else table.items()):
            if (new := redirect(value)) is not value:
                table[key] = new


def _clone_tensor(tensor: Tensor, memo: dict[int, Any]) -> Tensor:
    is_plain = tensor.is_cpu and tensor.layout == torch.strided
    if is_plain and not tensor.is_leaf and id(tensor._base) in memo:
        return memo[id(tensor._base)].as_strided(tensor.shape, tensor.stride(), tensor.storage_offset())
    # With `deepcopy`, tensors that share memory continue to do so.
    data = copy.deepcopy(tensor.detach(), memo) if is_plain else tensor.detach().to("cpu", copy=True)
    if isinstance(tensor, nn.Parameter):
        return nn.Parameter(data, tensor.requires_grad)
    return data.requires_grad_(tensor.requires_grad and tensor.is_leaf)


@contextlib.contextmanager
def restoring_globals(reachable: list[Any]) -> Generator[None]:
    """Restore the global generators, and the state in the layers' classes and in the variables that their code names."""
    classes = {cls for item in reachable if isinstance(item, nn.Module) for cls in type(item).__mro__[:-1]}
    members = [(cls, *item) for cls in classes if not cls.__module__.startswith("torch.") for item in vars(cls).items()]
    functions = [item for item in (*reachable, *(value for *_, value in members)) if isinstance(item, FunctionType)]
    with torch.random.fork_rng([]), contextlib.ExitStack() as stack:
        stack.callback(random.setstate, random.getstate())
        stack.callback(np.random.set_state, np.random.get_state())  # noqa: NPY002
        for cls, name, value in members:
            if not name.startswith("__"):
                _restore_later(stack, partial(setattr, cls, name), value)
        for function in functions:  # the list grows by their helpers, whose variables must stay consistent with theirs
            resolve_imports_of(function)
            variables = function.__globals__
            for name in variables.keys() & function.__code__.co_names:
                value = variables[name]
                _restore_later(stack, partial(variables.__setitem__, name), value)
                if isinstance(value, FunctionType) and value.__globals__ is variables and value not in functions:
                    functions.append(value)
        yield


def _restore_later(stack: contextlib.ExitStack, assign: partial[None], value: Any) -> None:
    if type(value) in _ATOMS or isinstance(value, Tensor):
        stack.callback(assign, value)
    elif type(value) is list:
        stack.callback(value.__setitem__, slice(None), list(value))
    elif type(value) is dict:
        stack.callback(_restore_dict, value, dict(value))
    elif type(value) is random.Random:
        stack.callback(value.setstate, value.getstate())
    elif isinstance(value, torch.Generator | np.random.RandomState):
        generator: Any = value
        stack.callback(generator.set_state, generator.get_state())
    elif isinstance(value, np.random.Generator):
        stack.callback(setattr, value.bit_generator, "state", value.bit_generator.state)


def _restore_dict(current: dict[Any, Any], former: dict[Any, Any]) -> None:
    for key in current.keys() - former.keys():
        del current[key]
    current.update(former)
