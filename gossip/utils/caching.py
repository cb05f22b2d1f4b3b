"""A cache for functions of algorithms and compressors, which a user may change between two calls."""

import dataclasses
import functools
from collections.abc import Callable, Hashable
from types import BuiltinFunctionType, FunctionType, NoneType
from typing import Any, TypeVar

import torch

from graphs import Schedule, Topology
from graphs.origin import is_defined_in

T = TypeVar("T")
_IMMUTABLE = (NoneType, bool, int, float, str, bytes, torch.dtype, torch.device, Schedule, Topology)


class _MayChange(Exception):
    """Raised for an argument that could change between calls without its cache key changing."""


@dataclasses.dataclass(frozen=True)
class _Call:
    key: Hashable
    run: Callable[[], Any] = dataclasses.field(compare=False)


def cache_by_value(size: int) -> Callable[[Callable[..., T]], Callable[..., T]]:
    """Return a decorator like `functools.lru_cache` whose keys are the current contents of the arguments.

    A call is cached only if its arguments are plain values, or containers or frozen dataclasses of them. With any other argument,
    such as an instance of an ordinary class, the function is called every time.

    >>> total, numbers = cache_by_value(8)(sum), [1, 2]
    >>> total(numbers), numbers.append(4), total(numbers)
    (3, None, 7)
    """

    def decorate(function: Callable[..., T]) -> Callable[..., T]:
        look_up = functools.lru_cache(size)(lambda call: call.run())

        @functools.wraps(function)
        def cached(*arguments: Any, **options: Any) -> T:
            run = functools.partial(function, *arguments, **options)
            try:
                key = _make_key((arguments, options))
            except _MayChange:
                key = None
            if key is None:
                return run()
            return look_up(_Call(key, run))

        return cached

    return decorate


def _make_key(value: Any) -> Hashable:
    kind = type(value)
    if isinstance(value, _IMMUTABLE):
        return kind, value
    if isinstance(value, tuple | list):
        return kind, *map(_make_key, value)
    if kind is dict:
        return kind, *map(_make_key, value.items())
    if kind is functools.partial:
        return kind, _make_key((value.func, value.args, value.keywords))
    if _is_library_code(value):
        return value
    options = vars(kind).get("__dataclass_params__")  # not inherited, as a plain subclass accepts new attributes
    if options is None or not options.frozen:
        raise _MayChange
    return kind, *(_make_key(getattr(value, field.name)) for field in dataclasses.fields(value) if field.compare)


def _is_library_code(value: Any) -> bool:
    """Return whether the value is a class or function of this library or of torch. A user's function may read mutable globals."""
    if not isinstance(value, type | FunctionType | BuiltinFunctionType) or getattr(value, "__closure__", None):
        return False
    return is_defined_in(value, "gossip", "graphs", "torch")
