"""Without `uses_optimizer`, a `Method` takes the rate and the weight decay of the run's optimizer, and never lets it step."""

from typing import Any

import torch
from torch import Tensor

from gossip.state.by_shape import RowsByShape
from gossip.state.decay import _Decay
from gossip.state.optimizer import _Clipping
from gossip.state.plain_sgd import _describe_other_step
from graphs import Incompatible


def refuse_other_steps(name: str, optimizer: torch.optim.Optimizer) -> None:
    """Raise `Incompatible` unless the optimizer's step is −η (g + λx)."""
    remedy = "Write a momentum or an adaptive step into its formulas"
    hooks = getattr(optimizer, "_optimizer_step_pre_hooks", {}).values()
    if found := _describe_other_step(optimizer):
        pass
    elif isinstance(optimizer, RowsByShape) or any(group["maximize"] for group in optimizer.param_groups):
        found = "maximize=True, or an optimizer for each parameter"
    elif any(isinstance(hook, _Clipping) for hook in hooks):
        found = "clipping"
        remedy = "Clip in its formulas, as in g * (c / g.norm()).clamp(max=1)"
    if found:
        raise Incompatible(
            f"{name} is a gossip.Method, which takes only one learning rate and the weight decay of plain SGD, got {found}. "
            f"{remedy}, and give the run plain SGD. Or write uses_optimizer = True in the class, without an annotation, and "
            "call run.step(x, g)."
        )


def add_decay(opt: Any, g: Tensor, x: Tensor) -> Tensor:
    """Return g + λx (m, d) in new memory. As in torch, exempt parameters and those without a gradient do not decay."""
    optimizer = opt.optimizer
    if hasattr(opt, "params"):
        return _add_decay_of_groups(opt, g, x)
    masked = [hook for hook in optimizer._optimizer_step_pre_hooks.values() if isinstance(hook, _Decay)]
    if masked:
        result = torch.addcmul(g, x, masked[0]._factors)
    elif decay := optimizer.param_groups[0]["weight_decay"]:
        result = g.add(x, alpha=decay)
    else:
        return g.clone()
    layout = getattr(optimizer, "row_layout", None)
    if layout and layout.unused and x.shape[1] == layout.d:
        for index, (piece, plain) in enumerate(zip(result.split(layout.sizes, 1), g.split(layout.sizes, 1))):
            if index in layout.unused:
                piece.mul_(plain.any(1, keepdim=True))
    return result


def _add_decay_of_groups(row: Any, g: Tensor, x: Tensor) -> Tensor:
    """Add the decay of a user's own optimizer under `wrap`, whose groups may differ in it."""
    result = g.clone()
    groups = [group for group in row.optimizer.param_groups if group["weight_decay"]]
    if decays := {p: group["weight_decay"] for group in groups for p in group["params"] if p.grad is not None}:
        for p, piece, weights in zip(row.params, result.split(row.layout.sizes, 1), x.split(row.layout.sizes, 1)):
            if p in decays:
                piece.add_(weights, alpha=decays[p])
    return result
