"""Contexts for the passes that examine a model instead of training it."""

import contextlib
import sys
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode


def uncompiled() -> contextlib.AbstractContextManager[Any]:
    """Return a context in which code that went through `torch.compile` runs eagerly."""
    has_compiler = "torch._dynamo" in sys.modules  # importing it takes seconds
    return torch.compiler.set_stance("force_eager") if has_compiler else contextlib.nullcontext()


class AutogradReads(TorchFunctionMode):
    """Notes whether code asks if autograd tracks a tensor, and gets a yes. Under vmap, the answer is always no."""

    found = False

    def __torch_function__(self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None) -> Any:
        attribute = None if torch.compiler.is_compiling() else getattr(func, "__self__", None)
        if any(attribute is getattr(Tensor, name) for name in ("requires_grad", "grad_fn", "is_leaf")):
            self.found |= args[0].requires_grad
        return func(*args, **(kwargs or {}))
