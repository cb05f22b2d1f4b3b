"""Checks and patches for modules that behave differently when many workers are computed at once."""

from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn


def is_modified(module: nn.Module) -> bool:
    """Return whether a module has hooks, such as weight norm, or a `forward` that was replaced on the instance."""
    changes = "forward", "_forward_hooks", "_forward_pre_hooks", "_backward_hooks", "_backward_pre_hooks"
    return any(map(vars(module).get, changes))


def has_global_hooks() -> bool:
    """Return whether a hook watches the forward passes of all modules."""
    return any(getattr(nn.modules.module, f"_global_forward{when}_hooks", True) for when in ("", "_pre"))


def is_square(size: Any, side: int) -> bool:
    """Return whether a layer's size argument is `side` along both axes. It may be a NumPy integer, which `==` would broadcast."""
    if type(size) is int:  # the usual forms skip NumPy, which is slow
        return size == side
    if type(size) is tuple and all(type(length) is int for length in size):
        return size == (side, side)
    return np.array_equal(size, side) or np.array_equal(size, (side, side))


def refuse_synchronised(model: nn.Module) -> None:
    """Raise `ValueError` for a `SyncBatchNorm` in training mode, which would silently act as a local BatchNorm."""
    for name, module in model.named_modules():
        if isinstance(module, nn.SyncBatchNorm) and module.training:
            raise ValueError(
                f"Module {name!r} is a SyncBatchNorm. It normalises over the batches of all workers, and a worker sees only its "
                "own. Use BatchNorm, with buffers=mix to share the statistics."
            )


def keep_padding(model: nn.Module) -> None:
    """Patch embeddings so that their `padding_idx` vector gets no gradient. Under vmap, torch ensures this only for worker 0."""
    for module in model.modules():
        if isinstance(module, nn.Embedding) and module.padding_idx is not None:
            module.register_forward_hook(partial(_constant, module.padding_idx), with_kwargs=True)
            module.padding_idx = None


def pool_by_mean(model: nn.Module) -> None:
    """Compute global average pooling as a plain mean. Torch also restrides a channels-last result, which vmap cannot do."""
    for module in model.modules():
        is_plain = type(module) is nn.AdaptiveAvgPool2d and "forward" not in vars(module)
        if is_plain and is_square(module.output_size, 1):
            module.forward = _average_pixels


def skip_padding_advice(model: nn.Module) -> None:
    """Keep models of transformers, such as GPT-2, from searching their inputs for padding. They do so only to log advice."""
    for module in model.modules():
        if hasattr(type(module), "warn_if_padding_and_no_attention_mask"):
            vars(module)["warn_if_padding_and_no_attention_mask"] = _do_nothing


def _do_nothing(*args: object, **kwargs: object) -> None:
    pass


def _average_pixels(input: Tensor) -> Tensor:
    return input.mean((-1, -2), keepdim=True)


def _constant(
    padding: int, _: nn.Module, args: tuple[Tensor, ...], kwargs: dict[str, Tensor], vectors: Tensor
) -> Tensor:
    """Detach the embedding vectors at padding positions. This is a forward hook."""
    (indices,) = (*args, *kwargs.values())
    return torch.where((indices == padding).unsqueeze(-1), vectors.detach(), vectors)
