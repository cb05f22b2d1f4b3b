"""Finds what a checkpoint would lose of a model that `wrap` has not got."""

import gc
from collections.abc import Collection, Iterable, Mapping

from torch import Tensor, nn

from gossip.wrapping.model.changes import has_plain_values
from gossip.wrapping.model.parameters import local_shard


def _locate(tensor: object) -> int | None:
    """Return the address of a tensor's values, which it shares with its entry in a state dict."""
    return local_shard(tensor).data_ptr() if isinstance(tensor, Tensor) and has_plain_values(tensor) else None


def find_unsaved(params: Collection[Tensor], saved: Collection[Tensor], extras: Iterable[object] = ()) -> str:
    """Return the name of a buffer or parameter that is not `saved` but shares a module with one of `params`, or "".

    The state dicts among a checkpoint's `extras` count as saved.
    A parameter does not know its module, so all objects are searched.

    >>> layer = nn.BatchNorm1d(2)
    >>> find_unsaved({layer.bias}, set(layer.parameters())), find_unsaved({layer.bias}, {layer.bias, *layer.buffers()})
    ('BatchNorm1d.running_mean', 'BatchNorm1d.weight')
    """
    objects = gc.get_objects()
    if not {id(p) for p in params} <= set(map(id, objects)):  # `gc.freeze` hides them, and their modules too
        return "BatchNorm's statistics"
    modules = [each for each in objects if issubclass(type(each), nn.Module) and "_modules" in vars(each)]
    stored = {_locate(value) for each in extras if isinstance(each, Mapping) for value in each.values()} - {None}
    for root in modules:
        parts = dict(nn.Module.named_modules(root))
        if not any(p in params for part in parts.values() for p in part._parameters.values()):
            continue
        for path, part in parts.items():
            for name, tensor in (*part._parameters.items(), *part._buffers.items()):
                if tensor is None or tensor in saved or name in part._non_persistent_buffers_set:
                    continue
                if _locate(tensor) not in stored:
                    return ".".join(filter(None, (type(root).__name__, path, name)))
    return ""
