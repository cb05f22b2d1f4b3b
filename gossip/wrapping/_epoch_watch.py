"""Notices a call of a sampler's `set_epoch` between two calls of `until`.

A fast worker may have begun the epoch that the loop sets next, and no attribute reveals a call that repeats the epoch. Users
copy and save a sampler's attributes, so the watch adds none. Until that call, the sampler belongs to a subclass of its class, as
a module does under `torch.nn.utils.parametrize`. Only `type` reveals that: its `__class__`, copies and pickles have the original.
"""

import contextlib
import functools
from typing import Any

from torch.utils.weak import WeakIdKeyDictionary

_CALLS = WeakIdKeyDictionary()  # the number of noticed calls, by sampler
_set_class = vars(object)["__class__"].__set__  # Accelerate's loaders hide it behind a property.


class EpochWatch:
    """Watches `part` until `end`. A part whose class cannot be extended is not watched.

    >>> import torch
    >>> sampler = torch.utils.data.DistributedSampler(range(4), 1, 0)
    >>> watch = EpochWatch(sampler)
    >>> sampler.set_epoch(0)
    >>> watch.end(), EpochWatch(sampler).end()
    (True, False)
    """

    def __init__(self, part: Any) -> None:
        self._part = part
        self._calls: int | None = None
        _restore_class(part)
        with contextlib.suppress(Exception):  # The user's metaclass or `__init_subclass__` may raise anything.
            self._calls = _CALLS.setdefault(part, 0)
            _set_class(part, _make_watched_class(type(part)))

    def end(self) -> bool:
        """Stop watching, and return whether `set_epoch` was called."""
        _restore_class(self._part)
        return self._calls is not None and _CALLS[self._part] != self._calls


def _restore_class(part: object) -> None:
    if original := vars(type(part)).get("_unwatched_class"):
        _set_class(part, original)


@functools.cache
def _make_watched_class(original: Any) -> type:
    class Watched(original):
        __slots__ = ()
        _unwatched_class = original

        def __new__(cls, *args: Any, **kwargs: Any) -> Any:
            return original(*args, **kwargs)

        if not any("__class__" in vars(base) for base in original.__mro__[:-1]):
            __class__ = property(lambda _: original, _set_class)  # Pickle and a dataclass's `==` compare it.

        def set_epoch(self, *args: Any, **kwargs: Any) -> Any:
            _CALLS[self] = _CALLS.get(self, 0) + 1
            _restore_class(self)
            return original.set_epoch(self, *args, **kwargs)

        def __reduce_ex__(self, protocol: Any) -> Any:
            _restore_class(self)
            try:
                return original.__reduce_ex__(self, protocol)
            finally:
                _set_class(self, Watched)

    for name in ("__module__", "__name__", "__qualname__", "__doc__"):
        setattr(Watched, name, getattr(original, name))
    return Watched
