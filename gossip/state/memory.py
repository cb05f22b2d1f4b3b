"""Helpers for where state is kept: in CPU memory with `offload=True`, and in pieces that fit the processor's cache."""

import contextlib
from collections.abc import Iterator

import torch
from torch import Tensor

from gossip.network.block import at_a_time


def maybe_offload(x: Tensor, offload: bool) -> Tensor:
    """Return x in CPU memory if `offload` is true, and unchanged otherwise. It is meant for state that only exchanges use."""
    return x.cpu() if offload else x


@contextlib.contextmanager
def on_device_of(x: Tensor, state: Tensor) -> Iterator[Tensor]:
    """Yield x on the device of `state`. If that needs a copy, the copy is written back to x on exit.

    >>> import torch
    >>> x = torch.zeros(1, 2)
    >>> with on_device_of(x, torch.ones(1, 2)) as rows:
    ...     rows is x
    True
    """
    rows = x.to(state.device)
    yield rows
    if rows is not x:
        x.copy_(rows)


def are_rows_equal(stack: Tensor) -> bool:
    """Return whether a CPU tensor has several rows that are all equal. On other devices, return False without looking."""
    if stack.device.type != "cpu" or len(stack) < 2:
        return False
    return all(torch.equal(stack[0], row) for row in stack[1:])


def split_for_cache(*rows: Tensor) -> Iterator[tuple[Tensor, ...]]:
    """Split tensors (m, …) of the same workers into chunks of as many workers as fit into the cache; see `at_a_time`.

    >>> import torch
    >>> x, y = torch.zeros(3, 100_000), torch.zeros(3, 2)
    >>> [(len(a), len(b)) for a, b in split_for_cache(x, y)], len(list(split_for_cache(y, y)))
    ([(2, 2), (1, 1)], 1)
    """
    limit = max(at_a_time(part.device) for part in rows)
    if sum(part.nbytes for part in rows) <= limit:
        return iter((rows,))
    count = max(1, limit // max(1, sum(part[:1].nbytes for part in rows)))
    return zip(*(part.split(count) for part in rows))
