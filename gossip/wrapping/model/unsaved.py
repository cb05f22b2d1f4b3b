"""Finds what a checkpoint would lose of a model that `wrap` has not got."""

import gc
from collections.abc import Collection, Iterable

import torch
from torch import Tensor, nn

from gossip.checkpoint.lazy import map_tensors
from gossip.wrapping.model.changes import has_plain_values
from gossip.wrapping.model.parameters import local_shard


def _is_among(tensor: Tensor, stored: Iterable[Tensor]) -> bool:
    """Return whether one of `stored` has this tensor's values."""
    if not has_plain_values(tensor):
        return False
    values = local_shard(tensor)
    kind = tensor.shape, tensor.dtype
    alike = (local_shard(each) for each in stored if (each.shape, each.dtype) == kind and has_plain_values(each))
    return any(values.allclose(each.to(values.device), rtol=0, atol=0, equal_nan=True) for each in alike)


def find_unsaved(params: Collection[Tensor], saved: Collection[Tensor], extras: Iterable[object] = ()) -> str:
    """Return the name of a buffer or parameter that is not `saved` but shares a module with one of `params`, or "".

    A tensor whose values are among a checkpoint's `extras` counts as saved.
    A parameter does not know its module, so all objects are searched.

    >>> layer = nn.BatchNorm1d(2)
    >>> find_unsaved({layer.bias}, set(layer.parameters())), find_unsaved({layer.bias}, {layer.bias, *layer.buffers()})
    ('BatchNorm1d.running_mean', 'BatchNorm1d.weight')
    """
    objects = gc.get_objects()
    if not {id(p) for p in params} <= set(map(id, objects)):  # `gc.freeze` hides them, and their modules too
        return "BatchNorm's statistics"
    modules = [each for each in objects if issubclass(type(each), nn.Module) and "_modules" in vars(each)]
    stored: list[Tensor] = []
    map_tensors(stored.append, list(extras), torch.is_tensor)
    for root in modules:
        parts = dict(nn.Module.named_modules(root))
        if not any(p in params for part in parts.values() for p in part._parameters.values()):
            continue
        for path, part in parts.items():
            for name, tensor in (*part._parameters.items(), *part._buffers.items()):
                if tensor is None or tensor in saved or name in part._non_persistent_buffers_set:
                    continue
                if not _is_among(tensor, stored):
                    return ".".join(filter(None, (type(root).__name__, path, name)))
    return ""
