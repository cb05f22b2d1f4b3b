"""Describes how a row and a list of buffers make up a model, so that a checkpoint is matched and exported by name."""

import math
import re
from collections.abc import Iterable, Mapping
from typing import Any

import torch
from torch import Tensor, nn

from gossip.checkpoint.lazy import compute_contiguous_strides

_WRAPPERS = re.compile(r"\b(_orig_mod|_checkpoint_wrapped_module|_fsdp_wrapped_module)\.")


def strip_wrappers(name: str) -> str:
    """A name without the parts that torch.compile, activation checkpointing and FSDP add.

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
    """A model in plain types.

    Args:
        parameters: those of the row with their names, in its order.
        strides: of each of them in the row.
        model: their module, if it is known.
        buffers: the names of the buffers that are saved.

    Returns:
        "parameters": for each its name, shape, strides and dtype; its "keys" in the model's state dict, several if it is tied;
        and for a shard, the "full" shape and its "offset" in it. "buffers": the keys of each, none if it is not persistent.
        "keys": all keys of the model, also those of frozen parameters.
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
    known = {} if model is None else dict(model.named_buffers())
    return {
        "parameters": described,
        "buffers": {name: keys.get(id(known.get(name)), []) for name in buffers},
        "keys": [key for each in keys.values() for key in each],
    }


def _find_state_dict_keys(model: nn.Module) -> dict[int, list[str]]:
    """The state dict keys of each tensor, by its id. `state_dict()` itself runs hooks, which may communicate."""
    model = dict(model.named_children()).get("_orig_mod", model)
    model = model.module if isinstance(model, nn.parallel.DistributedDataParallel) else model
    keys: dict[int, list[str]] = {}
    for path, module in model.named_modules(remove_duplicate=False):
        for members in (module.named_parameters, module.named_buffers):
            for name, tensor in members(path, recurse=False, remove_duplicate=False):
                if name.rpartition(".")[2] not in getattr(module, "_non_persistent_buffers_set", ()):
                    keys.setdefault(id(tensor), []).append(strip_wrappers(name))
    return keys


def _find_shard_offset(p: Any) -> list[int] | None:
    """Where the local shard of a DTensor begins along each axis; None if it is not one block of it."""
    offset, sizes = [0] * p.ndim, list(p.shape)
    for placement, count, index in zip(p.placements, p.device_mesh.shape, p.device_mesh.get_coordinate()):
        if type(placement).__name__ == "Shard":
            size = sizes[placement.dim]
            chunk = -(-size // count)
            offset[placement.dim] += (start := min(index * chunk, size))
            sizes[placement.dim] = min(chunk, size - start)
        elif not placement.is_replicate():
            return None
    return offset


def infer_description(worker: Mapping[str, Any], dtype: torch.dtype) -> dict[str, Any]:
    """The parameters of a worker of version 2, which saved names and shapes. A moment of the optimizer shows the strides."""
    parameters = []
    for i, (name, shape) in enumerate(zip(worker["names"], worker.get("shapes", ()))):
        if (name or f"parameter {i}") not in worker.get("frozen", ()):
            moments = [v for v in worker.get("state", {}).get(i, {}).values() if getattr(v, "shape", None) == shape]
            strides = moments[0].stride() if moments else compute_contiguous_strides(shape)
            parameters.append(
                {"name": name, "keys": [strip_wrappers(name)], "shape": shape, "strides": strides, "dtype": dtype}
            )
    return {"parameters": parameters, "buffers": {}}


def view_parameters(rows: Tensor, parameters: list[dict[str, Any]]) -> list[Tensor]:
    """Contiguous rows (…, d) as views (…, *shape) of the described parameters."""
    pieces = rows.split([math.prod(entry["shape"]) for entry in parameters], -1)
    return [
        piece.as_strided((*rows.shape[:-1], *entry["shape"]), (*rows.stride()[:-1], *entry["strides"]))
        for piece, entry in zip(pieces, parameters)
    ]
