"""Intercepts torch's operators. That needs a private class of torch, so it is imported only on use."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Any

Handler = Callable[[Any, Sequence[Any], Mapping[str, Any]], Any]


def intercept_operators(handler: Handler) -> AbstractContextManager[Any]:
    """Return a context in which this thread calls `handler(operator, args, kwargs)` in place of each operator."""
    from torch.utils._python_dispatch import TorchDispatchMode

    class Intercepting(TorchDispatchMode):
        handler: Handler

        def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
            return self.handler(func, args, kwargs or {})

    mode = Intercepting()
    mode.handler = handler  # not in the class, which only the garbage collector frees
    return mode
