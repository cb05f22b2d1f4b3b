"""Notices a call of a sampler's `set_epoch` between two calls of `until`.

A fast worker may have begun the epoch that the loop sets next, and no attribute reveals a call that repeats the epoch. Users
copy, compare and save a sampler, so it keeps its class and its attributes. Instead, the method is wrapped while it is watched.
"""

import contextlib
import functools
import inspect
from typing import Any

from gossip.network.transports.connecting import AFTER_DISCONNECT

_WATCHES: dict[type, list["EpochWatch"]] = {}  # by the class that defines the method


class EpochWatch:
    """Watches `part` until the call, `end` or `disconnect`. Only an ordinary method of Python can be watched.

    >>> import torch
    >>> sampler = torch.utils.data.DistributedSampler(range(4), 1, 0)
    >>> watch = EpochWatch(sampler)
    >>> sampler.set_epoch(0)
    >>> watch.end(), EpochWatch(sampler).end()
    (True, False)
    """

    def __init__(self, part: Any) -> None:
        self._part = part
        self._was_called = False
        self._owner: Any = next((base for base in type(part).__mro__ if "set_epoch" in vars(base)), object)
        method = vars(self._owner).get("set_epoch")
        if not inspect.isfunction(method):
            return
        if not _WATCHES:
            AFTER_DISCONNECT.callback(_end_all)
        watches = _WATCHES.setdefault(self._owner, [])

        @functools.wraps(method)
        def set_epoch(part: Any, /, *args: Any, **kwargs: Any) -> Any:
            for watch in [each for each in watches if each._part is part]:
                watch._was_called = True
                watch.end()
            return method(part, *args, **kwargs)

        self._method: Any = watches[0]._method if watches else method
        with contextlib.suppress(AttributeError, TypeError):  # The class is read-only.
            if not watches:
                self._owner.set_epoch = set_epoch
            watches.append(self)

    def end(self) -> bool:
        """Stop watching, and return whether `set_epoch` was called."""
        watches = _WATCHES.get(self._owner, [])
        if self in watches:
            watches.remove(self)
            if not watches:
                self._owner.set_epoch = self._method
        return self._was_called


def _end_all() -> None:
    for watch in [watch for watches in _WATCHES.values() for watch in watches]:
        watch.end()
    _WATCHES.clear()
