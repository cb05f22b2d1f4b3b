"""State in host memory: an algorithm with `offload=True` keeps there what it uses only at an exchange."""

import contextlib
from collections.abc import Iterator

from torch import Tensor


def placed(x: Tensor, offload: bool) -> Tensor:
    """The rows where the state of exchanges is to lie: in host memory if `offload`, else on their own device."""
    return x.cpu() if offload else x


@contextlib.contextmanager
def beside(x: Tensor, state: Tensor) -> Iterator[Tensor]:
    """The rows x on the device of `state`. If that takes a copy, it is written back at the end.

    >>> import torch
    >>> x = torch.zeros(1, 2)
    >>> with beside(x, torch.ones(1, 2)) as rows:
    ...     rows is x
    True
    """
    rows = x.to(state.device)
    yield rows
    if rows is not x:
        x.copy_(rows)
