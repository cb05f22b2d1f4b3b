"""Notices a loss or metric that broadcasts outputs against targets. One of torch's is refused, and a user's gets a warning.

The warning watches a call that is made anyway, because a further call would advance the function's own state or generator.
"""

import logging
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from itertools import zip_longest
from typing import Any

from torch import Tensor, nn
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from gossip.oracle.calls import tensors
from gossip.oracle.criteria import DISTANCES
from gossip.utils.caveat import Caveat
from gossip.utils.once import warn_once

log = logging.getLogger(__name__)
# These losses of torch compare element by element. The others check their shapes, or take classes.
_ELEMENTWISE = (
    *(nn.MSELoss, nn.L1Loss, nn.SmoothL1Loss, nn.HuberLoss, *DISTANCES),
    *(nn.PoissonNLLLoss, functional.poisson_nll_loss, nn.KLDivLoss, functional.kl_div),
    *(nn.SoftMarginLoss, functional.soft_margin_loss, nn.HingeEmbeddingLoss, functional.hinge_embedding_loss),
    *(nn.MultiLabelSoftMarginLoss, functional.multilabel_soft_margin_loss),
)


def find_definition(loss: Any) -> Any:
    """Return the class of a module, or else the function, without the options that `partial` binds."""
    loss = loss.func if type(loss) is partial else loss
    return type(loss) if isinstance(loss, nn.Module) else loss


def refuse_broadcasting(name: str, function: Any, outputs: Any, targets: Any) -> None:
    """Raise ValueError if `function` is one of torch's losses, and would repeat outputs or targets to match their shapes."""
    if not (find_definition(function) in _ELEMENTWISE and isinstance(outputs, Tensor) and isinstance(targets, Tensor)):
        return
    if "none" in (getattr(function, "reduction", None), getattr(function, "keywords", {}).get("reduction")):
        return  # that it returns no scalar is reported first
    pairs = list(zip_longest(reversed(outputs.shape), reversed(targets.shape), fillvalue=1))
    if all(a == b or 1 in (a, b) for a, b in pairs) and any(a != b for a, b in pairs):
        shapes = [str(("b", *t.shape[1:])).replace("'", "") for t in (outputs, targets)]
        raise ValueError(
            f"{name} would compare outputs with targets that are not theirs, because outputs of shape {shapes[0]} broadcast "
            f"against targets of shape {shapes[1]}. Give both the same shape. If that is meant, pass a function of your own."
        )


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
