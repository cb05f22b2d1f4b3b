"""Whose data and whose buffers count in the model of a run, and how much. Simulations, the command and `wrap` all ask here."""

from collections.abc import Sequence
from typing import Any

from torch import Tensor


def get_sample_counts(algorithm: Any) -> Sequence[float] | None:
    """The numbers (n,) by which an algorithm weighs its workers, by their ids; None if it weighs them equally.

    They are its attribute `samples`, if it has the method `with_sample_counts`.

    >>> import gossip
    >>> [get_sample_counts(each) for each in (gossip.FedAvg(samples=(1, 3)), gossip.FedAvg(samples=(2, 2)), gossip.DPSGD())]
    [(1, 3), None, None]
    """
    counts = getattr(algorithm, "samples", None) if hasattr(algorithm, "with_sample_counts") else None
    if counts is None or min(counts) == max(counts):
        return None
    return counts


def is_handed_on(counted: Tensor, stepped: Tensor) -> bool:
    """Whether the rows of the model were trained by other workers than those that hold them, whose buffers are thus stale.

    Args:
        counted, stepped: (n,) bool, of all workers: whose rows make up the model, and who has taken the last step.

    >>> import torch
    >>> first, second, both = torch.tensor([[True, False], [False, True], [True, True]])
    >>> is_handed_on(second, first), is_handed_on(first, first), is_handed_on(both, first)
    (True, False, False)
    """
    return bool(stepped.any() and not stepped.all() and not counted.all() and (counted != stepped).any())
