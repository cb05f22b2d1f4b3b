"""Averages weights that the optimizer knows nothing of: a moving average that a callback keeps, or a teacher in the model.

Such weights are linear in the worker's past models, so their average over the workers is what the average model would have given.
Only tensors that differ between the workers are sent, so a frozen pretrained model stays where it is.
"""

import contextlib
import copy
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import torch
from torch import Tensor

from gossip.network.transports.transport import Transport
from gossip.state import average
from gossip.wrapping.model.averaging import average_ranks_
from gossip.wrapping.model.writes import distance, sketch

_BITS = {2: torch.int16, 4: torch.int32, 8: torch.int64}


def averageable(value: Any) -> bool:
    """Return whether `value` is a plain, dense floating-point tensor with 16 bits or more per element."""
    plain = type(value) in (Tensor, torch.nn.Parameter) and value.layout == torch.strided and not value.is_meta
    return plain and value.is_floating_point() and value.itemsize in _BITS


def differing(transport: Transport, tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return the tensors that all ranks have with the same shape but not with the same values. Every rank must call it."""
    # The sum of the bit patterns does not depend on the order of additions, and so not on the processor.
    fingerprints = {
        name: (tuple(t.shape), int(t.detach().view(_BITS[t.itemsize]).sum())) for name, t in tensors.items()
    }
    first, *others = transport.gather(fingerprints, "compare the derived weights")
    shared = [name for name in first if all(name in other and other[name][0] == first[name][0] for other in others)]
    return {name: tensors[name] for name in shared if any(other[name] != first[name] for other in others)}


def mean(transport: Transport, tensor: Tensor, weight: float | None = None) -> Tensor:
    """Return the average of `tensor` over all ranks, as a new tensor. All ranks pass their `weight`, or all None."""
    total = tensor.detach().to(torch.promote_types(tensor.dtype, torch.float32), copy=True)
    average_ranks_(total, weight, "average the derived weights", transport)
    return total.to(tensor.dtype)


def _average_saved(
    transport: Transport, tensors: Mapping[str, Tensor], model: torch.nn.Module, weight: float | None
) -> dict[str, Tensor]:
    """Return the average of each tensor that differs between the ranks, among a callback's copies of the model's tensors."""
    result = differing(transport, tensors)
    attributes = {average.get_attribute(name) for name, _ in model.named_parameters()}
    parameters = {path for path in tensors if average.get_attribute(path) in attributes}
    own = average.describe(tensors.items(), parameters, counts=weight != 0)
    for group in average.agree(transport.gather(own, "describe the derived weights")):
        if result.keys() & group.names:
            result |= average.average([group], lambda pack: mean(transport, pack(tensors), weight))
    return result


@contextlib.contextmanager
def averaged(
    transport: Transport, tensors: Mapping[str, Tensor], weight: float | None = None
) -> Iterator[list[Tensor]]:
    """Within this context, set the tensors to their `mean`. Yield the list of those that were changed."""
    originals = [(tensor, tensor.data, tensor.data.clone()) for tensor in differing(transport, tensors).values()]
    try:
        for tensor, memory, _ in originals:
            memory.copy_(mean(transport, tensor, weight))
        yield [tensor for tensor, _, _ in originals]
    finally:
        for tensor, memory, values in originals:
            memory.copy_(values)
            tensor.data.copy_(values)  # `flatten_parameters` may have moved it


class Marks:
    """Remembers sketches of tensors, to tell later which of them have changed by more than rounding."""

    def __init__(self, tensors: Iterable[Tensor]) -> None:
        self._sketches = [(tensor, sketch(tensor)) for tensor in tensors]

    def changed(self) -> list[Tensor]:
        return [tensor for tensor, old in self._sketches if distance(sketch(tensor), old)]

    def were_only_rounded(self) -> bool:
        """Return whether each change is that of a cast to 16 bits and back."""
        for tensor, old in self._sketches:
            gap = distance(sketch(tensor), old)
            rounding = 2**-7 * old.norm() + 2**-24 * tensor.numel() ** 0.5  # bfloat16's, and float16's near 0
            if gap and not (gap <= rounding and _fits_16_bits(tensor)):
                return False
        return True


def _fits_16_bits(tensor: Tensor) -> bool:
    casts = (tensor.to(dtype).to(tensor.dtype) for dtype in (torch.half, torch.bfloat16))
    return tensor.itemsize > 2 and any(torch.equal(cast, tensor) for cast in casts)


def tensors_in(node: Any, path: str = "") -> dict[str, Tensor]:
    """Return the tensors that can be averaged in nested dicts, lists and tuples, by their paths.

    >>> tensors_in({"ema": [torch.ones(1), torch.tensor(3)], "decay": 0.9})
    {'/ema/0': tensor([1.])}
    """
    if averageable(node):
        return {path: node}
    found = {}
    for key, child in _children(node):
        found.update(tensors_in(child, f"{path}/{key}"))
    return found


def with_tensors(node: Any, tensors: Mapping[str, Tensor], path: str = "") -> Any:
    """Return the nested containers `node` with the `tensors` put in at their paths.

    The containers are copied, as a callback may still use the originals.

    >>> with_tensors({"ema": [torch.ones(1)], "decay": 0.9}, {"/ema/0": torch.zeros(1)})
    {'ema': [tensor([0.])], 'decay': 0.9}
    """
    if path in tensors:
        return tensors[path]
    if not _children(node):
        return node
    result = list(node) if isinstance(node, tuple) else copy.copy(node)
    for key, child in _children(node):
        result[key] = with_tensors(child, tensors, f"{path}/{key}")
    return tuple(result) if isinstance(node, tuple) else result


def _children(node: Any) -> list[tuple[Any, Any]]:
    if isinstance(node, dict):
        return list(node.items())
    return list(enumerate(node)) if type(node) in (list, tuple) else []
