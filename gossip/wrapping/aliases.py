"""Refuses an optimizer that steps tensors of its own, which were the parameters' memory before `wrap` moved them into a row."""

import contextlib
import weakref
from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor

from gossip.wrapping.row_checks import is_torch_own, local
from gossip.wrapping.writes import distance, sketch


class Aliases:
    """Watches the memory that an optimizer must not step, until the optimizer has been seen to move the row instead.

    Args:
        optimizer: the user's. Those of torch are not watched.
        params: its trained parameters, while they still have their first memory. It is not kept alive.
    """

    def __init__(self, optimizer: torch.optim.Optimizer, params: list[Tensor]) -> None:
        self._name = type(optimizer).__name__
        self._places: list[tuple[Any, torch.dtype, int, torch.Size, tuple[int, ...]]] = [
            (weakref.ref(p.untyped_storage()), p.dtype, int(p.storage_offset()), p.shape, p.stride())
            for p in map(local, () if is_torch_own(optimizer) else params)
        ]

    @contextlib.contextmanager
    def watched(self, x: Tensor) -> Iterator[None]:
        """Around a step of the row x."""
        alive = [
            x.new_empty(0, dtype=dtype).set_(storage, offset, shape, stride)
            for ref, dtype, offset, shape, stride in self._places
            if (storage := ref()) is not None
        ]
        if not alive:
            self._places = []
            yield
            return
        before = [sketch(tensor) for tensor in (x, *alive)]
        yield
        moved, *strayed = [bool(distance(sketch(tensor), old)) for tensor, old in zip((x, *alive), before)]
        if any(strayed):
            raise RuntimeError(
                f"{self._name} steps tensors that it kept when it was built, such as p.data. wrap has moved the weights into one "
                "row, so the model would not train. Let its step() read group['params']."
            )
        if moved:
            self._places = []
