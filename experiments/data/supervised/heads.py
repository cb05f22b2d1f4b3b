"""Chooses the heads that count for the accuracy, if a model's loss makes several calls of torch's classification losses."""

import warnings
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from gossip.oracle.criteria import CATEGORICAL, DISTANCES, THRESHOLDS, Call
from gossip.utils.caveat import Caveat

_UNRELATED = 2


def list_heads(calls: Sequence[Call], logits: Any = None) -> list[Call]:
    """Return the calls that classify. Those on the model's `logits` come first."""
    heads = [c for c in calls if c.of_classes] or [c for c in calls if c.function not in DISTANCES]
    if len(heads) < 2 or not isinstance(logits, Tensor):
        return heads
    if any(_is_reshaped(head.scores, logits) for head in heads):
        return sorted(heads, key=lambda head: not _is_reshaped(head.scores, logits))
    return sorted(heads, key=lambda head: _relate(head, logits))


def _relate(head: Call, logits: Any) -> int:
    """Return 0 if a head's scores are the logits, 1 if they predict the same, as their softmax does, or else `_UNRELATED`."""
    if not isinstance(logits, Tensor) or head.scores.numel() != logits.numel():
        return _UNRELATED
    if are_equal(head.scores, logits):
        return 0
    if head.function in CATEGORICAL:
        agrees = any(are_equal(head.scores.argmax(1), logits.argmax(axis)) for axis in (1, -1)[: logits.ndim - 1])
    else:
        agrees = are_equal(head.scores > THRESHOLDS[head.function], logits > 0)
    return 1 if agrees else _UNRELATED


def are_equal(a: Tensor, b: Tensor) -> bool:
    return a.numel() == b.numel() and (_is_reshaped(a, b) or torch.equal(a.flatten(), b.flatten()))


def _is_reshaped(a: Tensor, b: Tensor) -> bool:
    """Return whether two tensors view the same elements in the same order. This does not wait for the device."""
    places = {(id(t if t._base is None else t._base), t.storage_offset(), t.numel()) for t in (a, b)}
    return a is b or (len(places) == 1 and a.is_contiguous() and b.is_contiguous())


def pool_hits(heads: Sequence[Call], logits: Any, count: Callable[[Call], tuple[Tensor, Tensor]]) -> Tensor:
    """Return the sum (2,) of `count` over the heads. An auxiliary head, which repeats an earlier one's targets, is left out."""
    counted: list[tuple[Call, Tensor]] = []
    for head in heads:
        hits = torch.stack(count(head))
        for main, main_hits in counted:
            if are_equal(main.targets, head.targets):
                if _relate(main, logits) == _UNRELATED and not torch.equal(main_hits, hits):
                    _warn("is that of the head whose loss is computed first")
                break
        else:
            if counted and _relate(heads[0], logits) < _UNRELATED == _relate(head, logits):
                _warn("pools the logits with other heads")
            counted.append((head, hits))
    return sum((hits for _, hits in counted[1:]), counted[0][1])


def _warn(clause: str) -> None:
    message = (
        f"The model has several heads, and the accuracy {clause}. To choose a head, pass a metric, such as "
        '{"accuracy": lambda outputs, y: (outputs[0].argmax(-1) == y).float().mean()} for a tuple.'
    )
    warnings.warn(Caveat(message, f"the accuracy {clause}"), stacklevel=1)
