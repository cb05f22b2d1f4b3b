"""Decides whose buffers, such as BatchNorm statistics, belong to a run's averaged model. All three entry points use it."""

from torch import Tensor


def is_handed_on(counted: Tensor, stepped: Tensor) -> bool:
    """Return whether the model was last trained by other workers than those that now hold it, whose buffers are then stale.

    Args:
        counted: a mask (n,) of the workers whose rows make up the model.
        stepped: a mask (n,) of the workers that took the last step.

    >>> import torch
    >>> first, second, both = torch.tensor([[True, False], [False, True], [True, True]])
    >>> is_handed_on(second, first), is_handed_on(first, first), is_handed_on(both, first)
    (True, False, False)
    """
    return bool(stepped.any() and not stepped.all() and not counted.all() and (counted != stepped).any())
