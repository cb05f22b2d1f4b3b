"""Convolution kernels as matrices, for optimizers such as Muon: one row for each output channel.

The columns keep their order in memory, so that a kernel in `channels_last` needs no copy. Muon's step does not depend on that
order.
"""

from collections.abc import Generator, Iterable, MutableMapping
from contextlib import contextmanager
from typing import Any

from torch import Tensor


def view_as_matrices(stack: Tensor) -> Tensor:
    """Return a view of a stack of convolution kernels (m, r, …) as a stack of matrices (m, r, c).

    >>> import torch
    >>> view_as_matrices(torch.zeros(5, 8, 4, 3, 3)).shape
    torch.Size([5, 8, 36])
    """
    return stack.permute(_order_axes(stack, 2)).view(*stack.shape[:2], stack.shape[2:].numel())


@contextmanager
def flattened(params: Iterable[Tensor], state: MutableMapping[Tensor, dict[str, Any]]) -> Generator[None]:
    """Temporarily reshape each parameter with more than two axes to a matrix, with its gradient and its buffers in `state`."""
    kernels = [(p, p.data, p.grad, _order_axes(p, 1)) for p in params if p.ndim > 2]
    try:
        for p, data, grad, order in kernels:
            p.grad = None
            p.data = view_as_matrices(data[None])[0]
            if grad is not None:
                p.grad = grad.permute(order).flatten(1)
            for name, buffer in _list_buffers(state.get(p, {}), data):
                state[p][name] = buffer.permute(order).flatten(1)
        yield
    finally:
        for p, data, grad, order in kernels:
            for name, buffer in _list_buffers(state.get(p, {}), p):
                state[p][name] = buffer.reshape(data.permute(order).shape).movedim(tuple(range(data.ndim)), order)
            p.grad = None
            p.data = data
            p.grad = grad


def _order_axes(tensor: Tensor, kept: int) -> tuple[int, ...]:
    """Return the first `kept` axes, followed by the others from the outermost in memory to the innermost."""
    return (*range(kept), *sorted(range(kept, tensor.ndim), key=lambda axis: -tensor.stride(axis)))


def _list_buffers(state: dict[str, Any], like: Tensor) -> list[tuple[str, Tensor]]:
    return [(name, value) for name, value in state.items() if isinstance(value, Tensor) and value.shape == like.shape]
