"""Notices a loss or metric that broadcasts outputs (b,) against targets (b, 1).

It watches a call that is made anyway, because a further call would advance the function's own state or generator.
"""

import logging
from contextlib import AbstractContextManager, nullcontext
from typing import Any

from torch.overrides import TorchFunctionMode

from gossip.oracle.calls import tensors
from gossip.oracle.criteria import DISTANCES
from gossip.utils.caveat import Caveat
from gossip.utils.once import warn_once

log = logging.getLogger(__name__)


def warn_of_broadcasting(name: str, outputs: Any, targets: Any) -> AbstractContextManager[Any]:
    """Return a context for a call of the function `name`. It only warns, as a distance between sets broadcasts on purpose."""
    is_vector = getattr(outputs, "ndim", 0) == 1 and len(outputs) > 1
    if is_vector and getattr(targets, "shape", ()) == (len(outputs), 1):
        return _Watcher(name, outputs, targets)
    return nullcontext()


class _Watcher(TorchFunctionMode):
    """Follows which tensors derive from the outputs and which from the targets, so that pairs of outputs do not count."""

    def __init__(self, name: str, outputs: Any, targets: Any) -> None:
        super().__init__()
        self._name = name
        self._size = len(outputs)
        # Holding the tensors keeps their ids unique.
        self._origins = {id(outputs): (outputs, "outputs"), id(targets): (targets, "targets")}

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        value = func(*args, **(kwargs or {}))
        known = [self._origins[id(t)] for t in tensors(args) if id(t) in self._origins]
        operands = {(origin, tuple(t.shape)) for t, origin in known}
        shape = getattr(value, "shape", None)
        b = self._size
        if operands == {("outputs", (b,)), ("targets", (b, 1))} and (shape == (b, b) or func in DISTANCES):
            text = (
                f"The {self._name} compares each output with every target, because outputs of shape (b,) broadcast against "
                "targets of shape (b, 1). Flatten the targets, or use targets[:, 0] in the function."
            )
            warn_once(log, Caveat(text, f"the {self._name} compared each output with every target"))
        elif known and shape in ((b,), (b, 1)):  # the first operand decides, as in targets.to(outputs)
            self._origins[id(value)] = value, known[0][1]
        return value
