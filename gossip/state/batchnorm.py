"""Re-estimates BatchNorm's running statistics for a model that no worker has trained, such as the averaged model."""

from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch import nn

from gossip.state.mode import set_mode


def training_norms(model: nn.Module) -> dict[str, nn.Module]:
    """Return the BatchNorm layers, by name, whose running statistics a forward pass would update in the model's current mode."""
    return {
        name: module
        for name, module in model.named_modules()
        if isinstance(module, nn.modules.batchnorm._BatchNorm) and module.training and module.track_running_stats
    }


@torch.no_grad()
def estimate_statistics(model: nn.Module, batches: Iterable[Any], forward: Callable[[Any], object]) -> None:
    """Set each BatchNorm layer's running mean and variance to their means over the batches, in place.

    The result is that of `torch.optim.swa_utils.update_bn`, except that layers which are frozen in training keep their
    statistics, and that every module is left in the mode that it had.

    Args:
        forward: calls the model on one batch.

    >>> norm = nn.BatchNorm1d(1)
    >>> estimate_statistics(norm, torch.tensor([[[0.0], [2.0]], [[4.0], [6.0]]]), norm)
    >>> norm.running_mean, norm.running_var
    (tensor([3.]), tensor([2.]))
    """
    modes = {module: module.training for module in model.modules()}
    if not model.training:
        set_mode(model, True)
    momenta: dict[Any, float | None] = {norm: vars(norm)["momentum"] for norm in training_norms(model).values()}
    try:
        for norm in momenta:
            norm.reset_running_stats()
            norm.momentum = None  # BatchNorm then keeps a cumulative mean
        if momenta:
            for batch in batches:
                forward(batch)
    finally:
        for norm, momentum in momenta.items():
            norm.momentum = momentum
        for module, mode in modes.items():
            module.training = mode
