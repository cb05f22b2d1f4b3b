"""The types that Python 3.15 has added, for code that searches a user's objects. Under 3.14, no value has them."""

import builtins
import contextlib
import importlib
import sys
import types
from collections.abc import Collection
from typing import Any


class _Absent:
    """Stands for a type that this version of Python lacks."""


FrozenDict: Any = getattr(builtins, "frozendict", _Absent)  # it is no subclass of dict
Sentinel: Any = getattr(builtins, "sentinel", _Absent)
LazyImport: Any = getattr(types, "LazyImportType", _Absent)


def resolve_imports(namespace: dict[str, Any], names: Collection[str]) -> None:
    """Do the lazy imports among these names, as their first use would. One that fails stays as it is."""
    for name in list(names):
        if type(namespace.get(name)) is LazyImport:
            with contextlib.suppress(Exception):
                namespace[name] = namespace[name].resolve()
    for module in list(getattr(sys, "lazy_modules", ())):  # `lazy import a.b` leaves b to its own first use
        first, *rest = module.split(".")
        if rest and first in namespace and all(part in names for part in (first, *rest)):
            with contextlib.suppress(Exception):
                importlib.import_module(module)


def resolve_imports_of(function: types.FunctionType) -> None:
    """Do the lazy imports that a function may use, and those within it."""
    codes = [function.__code__]
    for code in codes:
        codes += [each for each in code.co_consts if isinstance(each, types.CodeType)]
    resolve_imports(function.__globals__, {name for code in codes for name in code.co_names})
