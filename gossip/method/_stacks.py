"""Notices when a `Method` stacks results of `run.compress`, and joins their payloads into a message for each neighbour.

Comparing values would not do: processes that hold different workers must agree on the form of a message.
"""

import weakref
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from gossip.network.payload import Payload

OnStack = Callable[[Tensor, Sequence[Tensor]], None]


class _Watched(Tensor):
    """Behaves as a plain tensor, and gives plain results."""

    _on_stack: weakref.WeakMethod[OnStack]  # A cycle through `s` would keep each round's tensors.

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        with torch._C.DisableTorchFunctionSubclass():
            result = func(*args, **kwargs)
            if func is torch.stack:
                given = dict(zip(("tensors", "dim"), args)) | kwargs
                pieces = given["tensors"]
                on_stack = pieces[0]._on_stack() if isinstance(pieces[0], cls) else None
                if on_stack is not None and given.get("dim", given.get("axis", 0)) % result.ndim == 0:
                    on_stack(result, pieces)
        return result


def watch_stacks(v: Any, on_stack: OnStack) -> Tensor:
    """Return one worker's tensor, which now calls the method `on_stack(result, pieces)` if it begins a stack on axis 0."""
    v.__class__ = _Watched  # `as_subclass` would make a view, which is another tensor outside of `vmap`
    v._on_stack = weakref.WeakMethod(on_stack)
    return v


def join_slots(payloads: Sequence[Payload]) -> Payload:
    """Return K payloads of m rows as one of m · K rows, as `Network.send_each` takes it."""
    parts = zip(*(payload.parts() for payload in payloads))
    return payloads[0].like(tuple(torch.stack(each, 1).flatten(0, 1) for each in parts))
