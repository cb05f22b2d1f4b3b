"""Finds the variables that a user's code can reach, so that what a trial does to them can be noticed and undone."""

import argparse
import contextlib
import dis
import gc
import io
import random
import sys
import types
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator
from functools import cache, partial
from typing import Any

import numpy as np
import torch
from torch import Tensor

from gossip.replay.limits import Declined, format_line, is_library, is_ours
from gossip.utils.new_types import FrozenDict, resolve_imports, resolve_imports_of

MAX_OBJECTS = 100_000  # the search takes the nearest ones first
MAX_COPIED_BYTES = 1 << 28
QUICK_SHARE = 1 / 256  # of these limits, for a snapshot that is compared at every record
MAX_HASHED_BYTES = 1 << 23  # of an array that is not copied; a larger one is sampled
HASHED_SAMPLES = 1 << 17
HASHED_COLUMNS = 1021  # a prime, so that regular changes of the data do not cancel in the sums
FIRST_ITEMS = 64  # the rest of a longer container, such as a data set, is searched last
MAX_LIBRARY_DEPTH = 3  # how far a library's objects are searched for generators and for the user's objects
_PLAIN = int, float, complex, str, bytes, type(None), np.generic
_WRAPPERS = partial, property, staticmethod, classmethod, types.MethodType, type(cache(id))
_NAMESPACES = types.SimpleNamespace, argparse.Namespace, Tensor, torch.nn.Module
_MISSING = object()

Found = list[tuple[str, Any]]  # objects, each with a description of the variable that holds it


class Variables:
    """A snapshot of the attributes, globals, closures, containers, arrays and generators that the roots lead to.

    Libraries keep caches in their objects, so only the generators and the user's objects in them count.

    Args:
        roots: the algorithm, the task and whatever else a trial calls.
        state: the tensors that a round may change.
        ignored: objects that are not searched.
        is_quick: whether to save only as much as is quick to compare. Such a snapshot cannot restore large tensors.

    Attributes:
        tensors: the descriptions of the user's tensors, by the address of their storage.

    Raises:
        Declined: if there is an iterator, which a trial would advance for good, or a NumPy view of the state.

    >>> calls = [0]
    >>> variables = Variables([calls], [])
    >>> calls.append(1)
    >>> variables.find_change()
    'the list'
    >>> variables.restore()
    >>> calls
    [0]
    """

    def __init__(
        self, roots: Collection[Any], state: Iterable[Tensor], ignored: Iterable[object] = (), is_quick: bool = False
    ) -> None:
        self.tensors: dict[int, str] = {}
        self._lines: dict[str, str] = {}  # a line of the user's code for each attribute's name
        self._state = {x.untyped_storage().data_ptr(): x.untyped_storage().nbytes() for x in state}
        self._packages = {_get_package(root) for root in roots}
        self._watched: list[tuple[str, Callable[[], bool], Callable[[], object]]] = []  # name, is unchanged, restore
        share = QUICK_SHARE if is_quick else 1
        self._free_bytes = share * MAX_COPIED_BYTES
        # This keeps the objects alive, so no id is used twice.
        seen = {(id(x), is_near): x for x in ignored for is_near in (False, True)}
        queue = deque((f"the {type(root).__name__}", root, 0) for root in roots)
        rest: deque[tuple[str, Any, int]] = deque()
        while (queue or rest) and len(seen) < share * MAX_OBJECTS:
            name, x, depth = (queue or rest).popleft()  # the depth counts a library's objects since the user's last
            if (id(x), not depth) not in seen and depth <= MAX_LIBRARY_DEPTH:
                seen[id(x), not depth] = x
                found, depth = self._visit(name, x, depth)
                entries = [(name, x, depth) for name, x in found if not issubclass(type(x), _PLAIN)]
                queue.extend(entries[:FIRST_ITEMS])
                rest.extend(entries[FIRST_ITEMS:])

    def find_change(self) -> str | None:
        """Return the name of a variable that has changed since the snapshot, with a line that uses it."""
        name = next((name for name, is_unchanged, _ in self._watched if not is_unchanged()), None)
        return name and name + self._lines.get(name, "")

    def restore(self) -> None:
        """Give each variable that has changed its former value, as far as possible."""
        for _, is_unchanged, restore in self._watched:
            if not is_unchanged():
                with contextlib.suppress(Exception):  # `find_change` then finds it
                    restore()

    def _visit(self, name: str, x: Any, depth: int) -> tuple[Found, int]:
        """Save what an object holds. Return the objects that it leads to, and their depth."""
        kind = type(x)
        if kind is types.FunctionType and self._is_users(x):
            return self._visit_function(x), 0
        if kind is types.FunctionType:  # a decorator leads to the user's function
            return [(name, _read_cell(cell)) for cell in x.__closure__ or ()], depth + 1
        if issubclass(kind, types.ModuleType) and self._is_users(x):
            resolve_imports(vars(x), vars(x))
        if issubclass(kind, type | types.ModuleType):
            owners = filter(self._is_users, getattr(x, "__mro__", ()) if issubclass(kind, type) else [x])
            return [pair for owner in owners for pair in self._visit_attributes(repr(owner.__name__), owner)], 0
        is_users = self._is_users(kind)
        if is_users or (kind is partial and self._is_users(x.func)):
            depth = 0
        if not depth and not is_users and _is_stream(x):
            raise Declined(f"{name} is an iterator, which trial rounds would advance. Index the data by the step")
        self._watch_generator(name, x)
        if not depth:
            self._watch_contents(name, x)
        found = [(name, item) for item in _list_items(x)]
        if is_users or (not depth and issubclass(kind, _NAMESPACES)):
            return [*found, *self._visit_attributes(name, x), (name, kind)], 0
        attributes = _read_attributes(x)
        if not depth and is_ours(kind):  # a script may count in an attribute of a built-in task
            for key, value in attributes.items():
                if not key.startswith("_") and type(value) in (int, float):
                    self._watch(repr(key), partial(getattr, x, key), partial(_assign, x, key))
        return (found, depth) if found else ([(name, value) for value in attributes.values()], depth + 1)

    def _visit_function(self, function: Any) -> Found:
        resolve_imports_of(function)
        code = function.__code__
        lines: dict[str, str] = {}
        found: dict[str, Any] = dict(
            zip(code.co_varnames[: code.co_argcount][::-1], (function.__defaults__ or ())[::-1])
        )
        found |= function.__kwdefaults__ or {}
        module = function.__globals__
        for (operation, name), line in _list_uses(code).items():
            if operation.endswith("_ATTR"):
                if code.co_name not in ("__init__", "__post_init__", "init"):
                    self._lines.setdefault(repr(name), line)
                continue
            line = lines.setdefault(name, line)
            if operation == "IMPORT_NAME":
                found.setdefault(name, sys.modules.get(name))
            elif operation.endswith("_GLOBAL"):
                read = partial(module.get, name, _MISSING)
                found[name] = self._watch(repr(name) + line, read, partial(_put, module, name))
        for name, cell in zip(code.co_freevars, function.__closure__ or ()):
            write = partial(_assign, cell, "cell_contents")
            found[name] = self._watch(repr(name) + lines.get(name, ""), partial(_read_cell, cell), write)
        start = format_line(code, code.co_firstlineno)
        named = [(repr(name) + lines.get(name, start), value) for name, value in found.items()]
        return named + self._visit_attributes(repr(function.__name__), function)

    def _visit_attributes(self, owner: str, x: Any) -> Found:
        attributes = _read_attributes(x)

        def drop_new() -> None:
            for name in _read_attributes(x).keys() - attributes:
                _assign(x, name, _MISSING)

        for name in attributes:
            self._watch(repr(name), partial(_read_attribute, x, name), partial(_assign, x, name))
        self._watched.append(
            (f"the attributes of {owner}", lambda: _read_attributes(x).keys() <= attributes.keys(), drop_new)
        )
        return [(repr(name), value) for name, value in attributes.items()]

    def _watch(self, name: str, read: Callable[[], Any], write: Callable[[Any], object]) -> Any:
        saved = read()
        self._watched.append((name, lambda: _is_same(read(), saved), partial(write, saved)))
        return saved

    def _watch_generator(self, name: str, x: Any) -> None:
        kind = type(x)
        if issubclass(kind, torch.Generator):
            self._watch(name, lambda: x.get_state().numpy(), lambda state: x.set_state(torch.from_numpy(state)))
        elif issubclass(kind, random.Random) and kind is not random.SystemRandom:
            self._watch(name, x.getstate, x.setstate)
        elif issubclass(kind, np.random.RandomState):
            self._watch(name, partial(x.get_state, legacy=False), x.set_state)
        elif issubclass(kind, np.random.BitGenerator):
            self._watch(name, lambda: x.state, partial(setattr, x, "state"))

    def _watch_contents(self, name: str, x: Any) -> None:
        kind = type(x)
        if issubclass(kind, dict | list | set | deque):
            if self._may_copy(64 * len(x)):
                self._watch(name, partial(_list_contents, x), partial(_refill, x))
        elif issubclass(kind, np.ndarray):
            if any(0 <= x.ctypes.data - address < size for address, size in self._state.items()):
                raise Declined(f"{name} is a NumPy view of the state. Use torch's operators, or copy it")
            if x.flags.writeable and self._may_copy(x.nbytes):
                self._watch(name, x.copy, partial(np.copyto, x))
            elif x.flags.writeable:
                self._watch(name, partial(_hash_array, x), lambda _: None)
        elif kind in (Tensor, torch.nn.Parameter) and x.layout == torch.strided and x.is_cpu:
            storage = x.untyped_storage()
            if storage.data_ptr() in self._state:
                return
            data = x.detach()
            self._watch(name, x.data_ptr, lambda _: setattr(x, "data", data))
            if x.is_leaf:
                self._watch(f"the grad of {name}", lambda: x.grad, partial(setattr, x, "grad"))
                self._watch_contents(f"the grad of {name}", x.grad)
            if storage.nbytes() and storage.data_ptr() not in self.tensors:
                self.tensors[storage.data_ptr()] = name
                memory = torch.empty(0, dtype=torch.uint8).set_(storage)
                if self._may_copy(len(memory)):
                    saved = memory.clone()
                    self._watched.append((name, partial(torch.equal, memory, saved), partial(memory.copy_, saved)))
                elif not x.is_inference():
                    self._watch(name, lambda: x._version, lambda _: None)
                    self._watch_shared_memory(name, memory)

    def _watch_shared_memory(self, name: str, memory: Tensor) -> None:
        """Watch for NumPy's writes, which raise no version. Memory cannot be resized once `numpy()` or an array shares it."""
        saved = _hash_array(np.from_dlpack(memory))

        def is_unchanged() -> bool:
            return memory.untyped_storage().resizable() or _hash_array(memory.numpy()) == saved

        self._watched.append((name, is_unchanged, lambda: None))

    def _may_copy(self, size: int) -> bool:
        fits = size <= self._free_bytes
        self._free_bytes -= size if fits else 0
        return fits

    def _is_users(self, code: Any) -> bool:
        """Return whether a function, a class or a module is the user's. An installed package is if it defines a root."""
        if type(code) is types.FunctionType:  # `functools.wraps` copies a function's `__module__`
            module = code.__globals__.get("__name__", "")
        else:
            module = code.__name__ if isinstance(code, types.ModuleType) else getattr(code, "__module__", None)
        return not is_library(str(module), self._packages)


def _hash_array(x: np.ndarray) -> int:
    """Hash the row and column sums of a table of the array's 64-bit words. This runs at every record, where a CRC is too slow."""
    x = np.asarray(x)
    stride = x.size // HASHED_SAMPLES | 1 if x.nbytes > MAX_HASHED_BYTES else 1
    elements = x.ravel("K") if x.flags.forc else x.flat
    data = np.frombuffer(np.ascontiguousarray(elements[::stride]), np.uint8)
    end = len(data) - len(data) % (8 * HASHED_COLUMNS)
    table = data[:end].view(np.uint64).reshape(-1, HASHED_COLUMNS)
    return hash((table.sum(0).tobytes(), table.sum(1).tobytes(), data[end:].tobytes()))


def _get_package(x: Any) -> str:
    return str(getattr(x, "__module__", "")).partition(".")[0]


def _is_stream(x: Any) -> bool:
    """Return whether an object gives a sequence that cannot be taken back. The running generator is the run's own."""
    if issubclass(type(x), io.IOBase):
        return not x.closed and not x.writable()
    if type(x) is types.GeneratorType:
        return not x.gi_running and x.gi_frame is not None
    return issubclass(type(x), Iterator | random.SystemRandom)


def _list_items(x: Any) -> Iterable[Any]:
    """Return the objects in a container or a wrapper."""
    kind = type(x)
    if issubclass(kind, dict | FrozenDict):
        return x.values()
    if issubclass(kind, list | tuple | set | deque):
        return x
    if issubclass(kind, _WRAPPERS):  # their dicts hold keywords or a cache, which must stay as it is
        return [item for part in gc.get_referents(x) for item in (part.values() if type(part) is dict else [part])]
    if kind in (types.BuiltinMethodType, types.MethodWrapperType):
        return [x.__self__]
    if issubclass(kind, np.random.Generator):
        return [x.bit_generator]
    return x.flat if kind is np.ndarray and x.dtype == object else ()


def _list_uses(code: types.CodeType) -> dict[tuple[str, str], str]:
    """Return the instructions that refer to a name, in a function and in those within it, each with its first line."""
    uses: dict[tuple[str, str], str] = {}
    for each in dis.get_instructions(code):
        if each.opcode in dis.hasname or each.opname.endswith("_DEREF"):
            uses.setdefault((each.opname, each.argval), format_line(code, getattr(each.positions, "lineno", None)))
    for constant in code.co_consts:
        if isinstance(constant, types.CodeType):
            uses = _list_uses(constant) | uses
    return uses


def _read_attributes(x: Any) -> dict[str, Any]:
    """Return an object's own attributes, without running its properties. Of Python's special ones, only methods count."""
    attributes: dict[str, Any] = {}
    if type(x) is partial:
        # Once its `__dict__` exists, a partial of it is no longer flattened, and gets another description.
        reduced: Any = x.__reduce__()
        attributes |= reduced[2][3] or {}
    else:
        with contextlib.suppress(AttributeError):
            attributes |= object.__getattribute__(x, "__dict__")
    for cls in type(x).__mro__:
        if "__slots__" in vars(cls):
            slots = [name for name, member in vars(cls).items() if type(member) is types.MemberDescriptorType]
            attributes |= {name: _read_attribute(x, name) for name in slots}
    return {name: x for name, x in attributes.items() if not name.startswith("__") or type(x) is types.FunctionType}


def _read_attribute(x: Any, name: str) -> Any:
    if type(getattr(type(x), name, None)) is types.MemberDescriptorType:
        return getattr(x, name, _MISSING)
    return vars(x).get(name, _MISSING)


def _read_cell(cell: types.CellType) -> Any:
    try:
        return cell.cell_contents
    except ValueError:
        return _MISSING


def _assign(x: Any, name: str, value: Any) -> None:
    """Set or delete an attribute, also of a frozen dataclass."""
    base: Any = type if isinstance(x, type) else object
    if base is object and name in getattr(x, "__dict__", ()):
        _put(vars(x), name, value)
    elif value is _MISSING:
        base.__delattr__(x, name)
    else:
        base.__setattr__(x, name, value)


def _put(namespace: dict[str, Any], name: str, value: Any) -> None:
    if value is _MISSING:
        del namespace[name]
    else:
        namespace[name] = value


def _list_contents(container: Any) -> list[Any]:
    if isinstance(container, set):
        return sorted(container, key=id)
    return list(container.items() if isinstance(container, dict) else container)


def _refill(container: Any, items: list[Any]) -> None:
    container.clear()
    if isinstance(container, dict):
        for key, value in items:  # the `update` of a Counter would count them
            container[key] = value
    else:
        (container.update if isinstance(container, set) else container.extend)(items)


def _is_same(a: Any, b: Any) -> bool:
    """Compare numbers, NumPy's arrays and plain containers by value, and all else by identity."""
    if a is b or type(a) is not type(b):
        return a is b
    if type(a) is dict:
        return _is_same(list(a.items()), list(b.items()))
    if type(a) in (list, tuple):
        return len(a) == len(b) and all(map(_is_same, a, b))
    if issubclass(type(a), np.ndarray):
        return a.shape == b.shape and a.tobytes() == b.tobytes()
    return issubclass(type(a), _PLAIN) and bool(a == b)
