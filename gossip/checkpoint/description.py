"""Describes how a flat parameter vector and a list of buffers make up a model, so that checkpoints load and export by name."""

import math
import re
from collections.abc import Iterable
from typing import Any

from torch import Tensor, nn

_WRAPPERS = re.compile(r"\b(_orig_mod|_checkpoint_wrapped_module|_fsdp_wrapped_module)\.")


def strip_wrappers(name: str) -> str:
    """Return a parameter or buffer name without the parts that torch.compile, activation checkpointing and FSDP add.

    >>> strip_wrappers("_orig_mod.blocks.0._checkpoint_wrapped_module.weight")
    'blocks.0.weight'
    """
    return _WRAPPERS.sub("", name)


def describe_model(
    parameters: Iterable[tuple[str, Any]],
    strides: Iterable[tuple[int, ...]],
    model: nn.Module | None,
    buffers: Iterable[str],
) -> dict[str, Any]:
    """Describe a model's parameters and buffers in plain Python types.

    Args:
        parameters: the named parameters of the flat parameter vector, in its order.
        strides: the strides of each parameter in that vector.
        model: the module of these parameters, if it is known.
        buffers: the names of the buffers that are saved.

    Returns:
        A dict with three entries.

        - "parameters": each parameter's name, shape, strides and dtype, and its "keys" in the model's state dict (several if it
          is tied). A shard also has the "full" shape, and its "offset" in the full parameter.
        - "buffers": the state dict keys of each buffer. A non-persistent buffer has none.
        - "keys": all state dict keys of the model, including those of frozen parameters.
    """
    keys = {} if model is None else _find_state_dict_keys(model)
    described = []
    for (name, p), stride in zip(parameters, strides):
        entry = {
            "name": name,
            "keys": keys.get(id(p), [strip_wrappers(name)]),
            "strides": tuple(stride),
            "dtype": p.dtype,
        }
        if hasattr(p, "to_local"):
            entry |= {"full": tuple(p.shape), "offset": _find_shard_offset(p)}
            p = p.to_local()
        described.append(entry | {"shape": tuple(p.shape)})
    model_buffers = {} if model is None else dict(model.named_buffers())
    return {
        "parameters": described,
        "buffers": {name: keys.get(id(model_buffers.get(name)), []) for name in buffers},
        "keys": [key for each in keys.values() for key in each],
    }


def _find_state_dict_keys(model: nn.Module) -> dict[int, list[str]]:
    """Map the id of each tensor to its state dict keys. This avoids `state_dict()`, whose hooks may communicate."""
    model = dict(model.named_children()).get("_orig_mod", model)
    if isinstance(model, nn.parallel.DistributedDataParallel):
        model = model.module
    keys: dict[int, list[str]] = {}
    for path, module in model.named_modules(remove_duplicate=False):
        for members in (module.named_parameters, module.named_buffers):
            for name, tensor in members(path, recurse=False, remove_duplicate=False):
                if name.rpartition(".")[2] not in getattr(module, "_non_persistent_buffers_set", ()):
                    keys.setdefault(id(tensor), []).append(strip_wrappers(name))
    return keys


def _find_shard_offset(p: Any) -> list[int] | None:
    """Return where the local shard of a DTensor begins along each axis, or None if the shard is not a single block."""
    offset = [0] * p.ndim
    sizes = list(p.shape)
    for placement, count, index in zip(p.placements, p.device_mesh.shape, p.device_mesh.get_coordinate()):
        if type(placement).__name__ == "Shard":
            size = sizes[placement.dim]
            chunk = -(-size // count)  # rounded up
            start = min(index * chunk, size)
            offset[placement.dim] += start
            sizes[placement.dim] = min(chunk, size - start)
        elif not placement.is_replicate():
            return None
    return offset


def view_parameters(rows: Tensor, parameters: list[dict[str, Any]]) -> list[Tensor]:
    """Split contiguous flat parameter vectors (…, d) into one view (…, *shape) for each described parameter."""
    pieces = rows.split([math.prod(entry["shape"]) for entry in parameters], -1)
    return [
        piece.as_strided((*rows.shape[:-1], *entry["shape"]), (*rows.stride()[:-1], *entry["strides"]))
        for piece, entry in zip(pieces, parameters)
    ]
