"""Modules whose work for many workers at once differs from that for one."""

from collections.abc import Callable, Hashable
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from gossip import rng

Shapes = dict[str, tuple[torch.Size, tuple[int, ...]]]  # shape and strides


class Dropout(nn.Dropout):
    """`nn.Dropout`, whose mask can be given as a buffer, because `torch.func.vmap` draws none for each worker."""

    mask: Tensor

    def forward(self, input: Tensor) -> Tensor:
        return input * self.mask if self.mask.numel() else functional.dropout(input, self.p, self.training)


def take_masks(model: nn.Module) -> None:
    """Turn the active `nn.Dropout` layers of a model into those of this file."""
    for module in model.modules():
        if type(module) is nn.Dropout and 0 < module.p < 1 and module.training:
            module.__class__ = Dropout  # as torch's parametrizations do: its hooks and all references stay
            module.register_buffer("mask", torch.empty(0), persistent=False)


class Masks:
    """The masks of all dropout layers: each worker gets those that torch would draw for it alone.

    Args:
        model: its `nn.Dropout` layers become those of this file.
    """

    def __init__(self, model: nn.Module) -> None:
        take_masks(model)
        self.layers = {name: module for name, module in model.named_modules() if type(module) is Dropout}
        # by the shapes of a worker's batch: shapes and strides of the masks, in the order of the forward pass
        self._shapes: dict[Hashable, Shapes] = {}

    def drawn(self, forward: Callable[[], Any], batch: Hashable, x: Tensor, keys: Tensor | None) -> dict[str, Tensor]:
        """The mask (m, *shape) of each layer for rows x (m, d), by the name of its buffer.

        Args:
            forward: a forward pass of one row, from which the shapes are learnt once.
            batch: the shape of its inputs.
            keys: (m,) int64, or None for torch's global generator.
        """
        if batch not in self._shapes:
            self._shapes[batch] = self._learnt(forward)
        masks = {  # torch draws in the order of the memory
            name: x.new_empty_strided((len(x), *shape), (shape.numel(), *strides))
            for name, (shape, strides) in self._shapes[batch].items()
        }
        with torch.random.fork_rng(devices=[], enabled=keys is not None):
            for i in range(len(x)):
                if keys is not None:
                    rng.seed_torch(int(keys[i]), x.device)
                for name, mask in masks.items():
                    mask[i].bernoulli_(1 - self.layers[name].p)
        return {f"{name}.mask": mask.div_(1 - self.layers[name].p) for name, mask in masks.items()}

    def _learnt(self, forward: Callable[[], Any]) -> Shapes:
        found: list[tuple[str, tuple[torch.Size, tuple[int, ...]]]] = []
        hooks = [
            layer.register_forward_hook(lambda layer, x, y, name=name: found.append((name, (y.shape, y.stride()))))
            for name, layer in self.layers.items()
        ]
        try:
            with torch.random.fork_rng(devices=[]), torch.no_grad():
                forward()
        finally:
            for hook in hooks:
                hook.remove()
        if len(found) > len(dict(found)):
            raise RuntimeError("a dropout layer is called twice")
        return dict(found)


def refuse_statistics(model: nn.Module) -> None:
    """Refuse layers with running statistics in training mode, such as BatchNorm, where each example is clipped.

    Raises:
        ValueError: there is one.
    """
    for name, module in model.named_modules():
        tracks = getattr(module, "track_running_stats", False) and getattr(module, "running_mean", None) is not None
        if tracks and module.training:
            raise ValueError(
                f"Module {name!r} ({type(module).__name__}) keeps running statistics, of examples that are not "
                "clipped. Clipping needs each example alone. Use nn.GroupNorm, or track_running_stats=False. To train with the "
                "statistics of a pretrained model, call model.train(), then eval() of each such module."
            )


def refuse_synchronised(model: nn.Module) -> None:
    """Refuse `SyncBatchNorm` in training mode, which would silently be a local BatchNorm."""
    for name, module in model.named_modules():
        if isinstance(module, nn.SyncBatchNorm) and module.training:
            raise ValueError(
                f"Module {name!r} is a SyncBatchNorm. It normalises over the batches of all workers, and a worker sees only its "
                "own. Use BatchNorm, with buffers=mix to share the statistics."
            )


def keep_padding(model: nn.Module) -> None:
    """Let no gradient reach the vector of an embedding's `padding_idx`. Under vmap, torch ensures this for the first row only."""
    for module in model.modules():
        if isinstance(module, nn.Embedding) and module.padding_idx is not None:
            module.register_forward_hook(partial(_constant, module.padding_idx), with_kwargs=True)
            module.padding_idx = None


def _constant(
    padding: int, _: nn.Module, args: tuple[Tensor, ...], kwargs: dict[str, Tensor], vectors: Tensor
) -> Tensor:
    (indices,) = (*args, *kwargs.values())
    return torch.where((indices == padding).unsqueeze(-1), vectors.detach(), vectors)
