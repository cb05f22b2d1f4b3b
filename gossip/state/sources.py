"""Whose buffers count in the model of a run. Simulations, the command and `wrap` all ask here."""

from torch import Tensor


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
