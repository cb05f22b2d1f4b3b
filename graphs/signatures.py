"""Reads signatures and annotations. Python evaluates an annotation only then, and it may name what only type checkers import.

Only the standard library is imported here: `experiments` loads this file without importing torch.
"""

import inspect
import operator
import typing
from annotationlib import Format, ForwardRef, get_annotations
from collections.abc import Callable
from functools import partial, reduce
from types import FunctionType, MethodType
from typing import Any


def read_signature(function: Callable[..., Any]) -> inspect.Signature:
    """Return the signature, with a `ForwardRef` for each name that is not defined, or without annotations if one fails.

    >>> def loss(x: Undefined, y: "int" | None): ...
    >>> list(read_signature(loss).parameters)
    ['x', 'y']
    """
    try:
        return inspect.signature(function, annotation_format=Format.FORWARDREF)
    except Exception:  # an annotation is any expression
        return inspect.signature(_drop_annotations(function))


def _drop_annotations(value: Any) -> Any:
    """Return a callable with the same parameters, but without annotations."""
    if isinstance(value, MethodType):
        return MethodType(_drop_annotations(value.__func__), value.__self__)
    if isinstance(value, partial):
        return partial(_drop_annotations(value.func), *value.args, **value.keywords)
    if isinstance(value := inspect.unwrap(value), FunctionType):
        return copy_without_annotations(value)
    method = value.__init__ if inspect.isclass(value) else type(value).__call__
    return MethodType(_drop_annotations(method), value) if isinstance(method, FunctionType) else value


def copy_without_annotations(function: FunctionType) -> FunctionType:
    """Return a function that shares all else with this one."""
    twin = FunctionType(
        function.__code__,
        function.__globals__,
        None,
        function.__defaults__,
        function.__closure__,
        function.__kwdefaults__,
    )
    for name in ("__name__", "__qualname__", "__module__", "__doc__", "__dict__"):
        setattr(twin, name, getattr(function, name))
    return twin


def read_annotations(cls: type) -> dict[str, Any]:
    """Return the annotations that a class itself has, with a `ForwardRef` for each name that is not defined."""
    return get_annotations(cls, format=Format.FORWARDREF)


def read_type_hints(target: Callable[..., Any]) -> dict[str, Any]:
    """Return the types of a function's or a constructor's parameters. Aliases are expanded, and undefined types left out.

    >>> type Rate = float
    >>> def step(lr: Rate | None, x: list[Undefined], steps: "int"): ...
    >>> read_type_hints(step)
    {'lr': float | None, 'steps': <class 'int'>}
    """
    hints = typing.get_type_hints(target.__init__ if inspect.isclass(target) else target, format=Format.FORWARDREF)
    return {name: kind for name, hint in hints.items() if _is_defined(kind := _expand_aliases(hint))}


def _expand_aliases(hint: Any) -> Any:
    if isinstance(hint, typing.TypeAliasType):
        try:
            return _expand_aliases(hint.__value__)
        except Exception:
            return ForwardRef(hint.__name__)
    if typing.get_origin(hint) is typing.Union:
        return reduce(operator.or_, map(_expand_aliases, typing.get_args(hint)))
    return hint


def _is_defined(hint: Any) -> bool:
    return not isinstance(hint, ForwardRef) and all(map(_is_defined, typing.get_args(hint)))
