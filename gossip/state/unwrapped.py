"""Torch's optimizers without the wrappers that torch puts around their methods.

The wrappers take longer than a step of a small model. If torch does not show its hooks, the public `step` is called.
"""

import inspect
from collections.abc import Callable
from functools import lru_cache
from typing import Any

import torch
from torch.optim import Optimizer

_GLOBAL_HOOKS = [
    getattr(inspect.getmodule(Optimizer), f"_global_optimizer_{when}_hooks", True) for when in ("pre", "post")
]


def step(optimizer: Optimizer) -> None:
    """`optimizer.step()`, without wrappers if they have nothing to do."""
    kind: Any = type(optimizer)
    if not _is_plain(optimizer):
        optimizer.step()
    elif kind.__module__.startswith("torch.optim."):
        _innermost(kind.step)(optimizer)
    else:
        kind.step.__wrapped__(optimizer)


@lru_cache
def _innermost(step: Callable[..., Any]) -> Callable[..., Any]:
    return torch.no_grad()(inspect.unwrap(step))


def only_subtracts(optimizer: Optimizer) -> bool:
    """Whether a step is x − η g and nothing else."""
    return is_plain_sgd(optimizer) and not optimizer.param_groups[0]["momentum"]


def is_plain_sgd(optimizer: Optimizer) -> bool:
    """Whether a step is one of SGD, perhaps with momentum, and nothing else."""
    if type(optimizer) is not torch.optim.SGD or not _is_plain(optimizer):
        return False
    (group,) = optimizer.param_groups
    return isinstance(group["lr"], float) and not (group["weight_decay"] or group["maximize"])


def _is_plain(optimizer: Any) -> bool:
    """Whether a step calls the method of the class, perhaps through a learning-rate scheduler, and no functions of the user."""
    step = type(optimizer).step
    own_step = vars(optimizer).get("step", step)
    own = getattr(optimizer, "_optimizer_step_pre_hooks", True) or getattr(
        optimizer, "_optimizer_step_post_hooks", True
    )
    hooks = own or any(_GLOBAL_HOOKS)
    return step in (own_step, getattr(own_step, "__wrapped__", None)) and hasattr(step, "hooked") and not hooks
