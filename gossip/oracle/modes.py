"""Switches a copy of a model between training and evaluation, although its `train` may write to memory that it shares.

The layers of loralib add their adapter to a frozen weight in `eval()`, and those of LeViT empty a cache in `train()`.
"""

import contextlib
from collections.abc import Callable, Generator
from typing import Any

from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from gossip.oracle.calls import tensors
from gossip.state.mode import set_mode

_PLAIN_SWITCHES = "torch.", "transformers.modeling_utils"  # where `train` and `eval` do not depend on the weights
_METADATA = {"requires_grad", "requires_grad_", "grad", "device", "dtype", "shape"}


def has_custom_switch(model: nn.Module) -> bool:
    """Return whether a module overrides `train` or `eval`, so that the weights must be loaded before they are called."""
    methods = (method for kind in set(map(type, model.modules())) for method in (kind.train, kind.eval))
    return not all(getattr(method, "__module__", "").startswith(_PLAIN_SWITCHES) for method in methods)


class CopyOnUse(TorchFunctionMode):
    """Gives each parameter its own memory before its values are first used. A frozen backbone that is not used stays shared."""

    def __init__(self, model: nn.Module) -> None:
        super().__init__()
        self._unused = {id(p) for p in model.parameters() if type(p) is nn.Parameter}
        self.originals: list[tuple[Tensor, Tensor]] = []  # parameters with their former memory

    def __torch_function__(self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None) -> Any:
        accessed = getattr(func, "__self__", None) if func.__name__ in ("__get__", "__set__") else func
        if getattr(accessed, "__name__", None) not in _METADATA:
            for p in tensors((args, kwargs)):
                if id(p) in self._unused:
                    self._unused.remove(id(p))
                    self.originals.append((p, p.data))
                    p.data = p.data.clone()
        return func(*args, **(kwargs or {}))


@contextlib.contextmanager
def evaluating(model: nn.Module) -> Generator[None]:
    """Call `eval()`, and `train()` on exit. The parameters then get their former memory back, without rounding errors."""
    copies = CopyOnUse(model)
    try:
        with copies:
            model.eval()
        yield
    finally:
        with copies:
            set_mode(model, True)
        for p, data in copies.originals:
            p.data = data
