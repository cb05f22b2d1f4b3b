"""Tells the code of libraries from that of users."""

import os
import sys
import warnings
from functools import cache, lru_cache
from types import FunctionType, MethodType
from typing import Any

_OURS = "graphs", "gossip", "experiments"


def is_defined_in(code: Any, *packages: str) -> bool:
    """Return whether one of these packages defines a class, a function or an object's class. In doubt, it is the user's.

    A module's name does not tell, because a user's folder may be named like one of our packages, see `own_folders`.
    """
    name = getattr(code, "__module__", None)
    if name == "torch.nn.utils.parametrize":  # it gives each parametrized layer a new subclass
        name = (code if isinstance(code, type) else type(code)).__bases__[0].__module__
    return isinstance(name, str) and _is_module_of(name, packages) and not _has_foreign_wrapper(code, packages)


def has_original_methods(instance: object, *names: str) -> bool:
    """Return whether these methods are ours: not overridden by a user, and not replaced on a class or on the instance."""
    for name in names:
        method = getattr(instance, name)
        if type(method) is not MethodType or method.__self__ is not instance:
            return False
        if type(method.__func__) is not FunctionType or not _is_method_of(type(instance), name, method.__func__):
            return False
    return True


@lru_cache(256)
def _is_method_of(cls: type, name: str, function: FunctionType) -> bool:
    is_inherited = any(function.__qualname__ == f"{base.__qualname__}.{name}" for base in cls.__mro__)
    return is_inherited and is_defined_in(function, *_OURS)


def _has_foreign_wrapper(code: Any, packages: tuple[str, ...]) -> bool:
    """`functools.wraps` and mocks copy a function's `__module__`, but a wrapper's globals still tell where it was written."""
    function = code.__func__ if type(code) is MethodType else code
    while type(function) is FunctionType:
        home = function.__globals__.get("__name__", "")
        if home != function.__module__ and not _is_module_of(home, (*packages, *_OURS, "torch", "contextlib")):
            return True
        function = getattr(function, "__wrapped__", None)
    return False


@cache  # it is asked in every step
def _is_module_of(name: str, packages: tuple[str, ...]) -> bool:
    if not any(f"{name}.".startswith(f"{package}.") for package in packages):
        return False
    root = name.partition(".")[0]
    if root not in _OURS:
        return True
    file = getattr(sys.modules.get(name), "__file__", None)
    return file is not None and file.startswith(sys.modules[root].__path__[0] + os.sep)


def warn_user(message: str, category: type[Warning] = UserWarning) -> None:
    """Issue a warning that is attributed to the nearest caller outside this library."""
    frame = sys._getframe()
    level = 1
    while frame.f_back and frame.f_globals.get("__name__", "").partition(".")[0] in ("graphs", "gossip", "abc"):
        frame = frame.f_back
        level += 1
    warnings.warn(message, category, stacklevel=level)
