"""How a model is called and its output is read: tensors, tuples and dicts in; tensors, or objects with `logits` or `loss` out."""

import contextlib
from collections.abc import Callable, Hashable, Mapping
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from gossip.oracle.dense import squared_error

Batch = tuple[Any, Any]  # inputs and targets
Loss = Callable[[Any, Any], Tensor]


def mapped(change: Callable[..., Any], first: Any, *others: Any) -> Any:
    """Nested dicts, tuples and lists with each tensor replaced by `change(tensor, *those at its place in the others)`.

    >>> mapped(len, {"ids": torch.zeros(3, 5), "use_cache": False})
    {'ids': 3, 'use_cache': False}
    """
    if isinstance(first, Tensor):
        return change(first, *others)
    if isinstance(first, Mapping):
        return {key: mapped(change, value, *(other[key] for other in others)) for key, value in first.items()}
    if isinstance(first, tuple | list):
        parts = [mapped(change, *each) for each in zip(first, *others, strict=True)]
        return getattr(first, "_make", type(first))(parts)
    return first


def tensors(nested: Any) -> list[Tensor]:
    """The tensors in nested dicts, tuples and lists."""
    found: list[Tensor] = []
    mapped(found.append, nested)
    return found


def take(nested: Any, index: Any) -> Any:
    """`tensor[index]` of each tensor."""
    return mapped(lambda tensor: tensor[index], nested)


def signature(nested: Any) -> Hashable:
    """A value that is equal for batches that can be stacked."""
    if isinstance(nested, Tensor):
        return nested.shape, nested.dtype
    if isinstance(nested, Mapping):
        return tuple((key, signature(value)) for key, value in nested.items())
    if type(nested) in (tuple, list):
        return tuple(map(signature, nested))
    return id(nested)


def arguments(inputs: Any) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """The arguments of a forward pass: a dict gives keywords, a tuple or list gives positions, anything else is one argument."""
    if isinstance(inputs, Mapping):
        return (), dict(inputs)
    return (tuple(inputs) if type(inputs) in (tuple, list) else (inputs,)), {}


def field(outputs: Any, name: str) -> Any:
    """The item or attribute of this name in a model's output, or None."""
    return outputs.get(name) if isinstance(outputs, Mapping) else getattr(outputs, name, None)


def logits(outputs: Any) -> Any:
    """The `logits` of an output that has them, else the output itself."""
    found = field(outputs, "logits")
    return outputs if found is None else widened(found)


def widened(outputs: Any) -> Any:
    """A bfloat16 tensor as float32, in which losses and metrics are computed."""
    return outputs.float() if isinstance(outputs, Tensor) and outputs.dtype == torch.bfloat16 else outputs


def applied(function: Callable[[Any, Any], Any], outputs: Any, targets: Any) -> Any:
    """A loss or metric of a model's output. One that cannot take an object with `logits` gets these."""
    if not isinstance(outputs, Tensor) and field(outputs, "logits") is not None:
        with contextlib.suppress(TypeError, AttributeError, LookupError, ValueError):
            return function(outputs, targets)
        outputs = logits(outputs)
    return function(outputs, targets)


def class_axes(scores: Tensor, targets: Tensor) -> list[int]:
    """The axes that can hold the classes, by shapes alone: 1 as in (b, C, h, w), and −1 as in (b, T, C).

    >>> class_axes(torch.zeros(8, 5, 3), torch.zeros(8, 5)), class_axes(torch.zeros(8, 5, 5), torch.zeros(8, 5))
    ([-1], [1, -1])
    """
    axes = (1, -1)[: max(0, scores.ndim - 1)]
    return [axis for axis in axes if scores.movedim(axis, -1).shape[:-1] == targets.shape]


def sequence_cross_entropy(scores: Tensor, targets: Tensor) -> Tensor:
    """The mean cross-entropy of scores (b, …, C), whose classes are on the last axis, for targets (b, …)."""
    return functional.cross_entropy(scores.flatten(0, -2), targets.flatten())


def default_loss(outputs: Any, targets: Any) -> Tensor:
    """The model's own `loss` if it returns one; else cross-entropy for classes and the squared error for values."""
    if (own := field(outputs, "loss")) is not None:
        return own
    scores = logits(outputs)
    if isinstance(scores, Tensor) and not scores.ndim:
        return scores
    if not isinstance(scores, Tensor) or not isinstance(targets, Tensor):
        raise ValueError(
            f"The model returns {type(outputs).__name__} without a loss, and the targets are {type(targets).__name__}. The "
            "default loss compares two tensors. Give a loss, or put `labels` among the inputs."
        )
    if targets.is_floating_point():
        return squared_error(scores, targets)
    axes = class_axes(scores, targets)
    if len(axes) == 2 and scores.ndim == 3 and scores is outputs:
        raise ValueError(f"Outputs of shape {tuple(scores.shape)} may have their classes on axis 1 or 2. Give a loss.")
    last = axes == [-1] or (len(axes) == 2 and scores.ndim == 3)
    return (sequence_cross_entropy if last else functional.cross_entropy)(scores, targets)


def scalar_loss(loss: Loss, outputs: Any, targets: Any) -> Tensor:
    """The loss of one batch; ValueError unless it is one number."""
    value = loss(outputs, targets) if loss is default_loss else applied(loss, outputs, targets)
    if value.ndim:
        raise ValueError(
            f"The loss of one batch has shape {tuple(value.shape)}. It must be a scalar, its mean over the batch. Use "
            "reduction='mean'."
        )
    return value
