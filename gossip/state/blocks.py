"""Applies an optimizer to large rows one block at a time, so that its temporary tensors are the size of a block."""

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, optim

BLOCK = 1 << 18  # elements per CPU thread, chosen to fit into its cache
DEVICE_BLOCK = 1 << 26  # elements per block on an accelerator, where every block costs extra kernel launches
# These optimizers update each element alone, with buffers that are scalars or shaped like the parameter. A subclass may not.
ELEMENT_WISE = (
    optim.Adadelta,
    optim.Adagrad,
    optim.Adam,
    optim.Adamax,
    optim.AdamW,
    optim.NAdam,
    optim.RAdam,
    optim.RMSprop,
    optim.SGD,
)

Index = tuple[slice, slice]  # the rows and the columns of a block
Edit = Callable[[dict[str, Any], Index], None]  # gets the optimizer's group, whose parameter is the block


class BlockHook(ABC):
    """A hook before an optimizer's step that can also act on one block at a time.

    Attributes:
        reads_rows: whether `prepare` reads the whole gradient. If so, this must be the first hook.
    """

    reads_rows = False

    @abstractmethod
    def prepare(self, g: Tensor) -> Edit:
        """Return the function to apply to each block during a step with the gradients g (m, d)."""

    @abstractmethod
    def __call__(self, optimizer: optim.Optimizer, args: Any, kwargs: Any) -> None:
        """Apply the hook to all rows at once. Torch calls this if the step is not split into blocks."""


def can_step_in_blocks(optimizer: optim.Optimizer, hooks: Sequence[Any]) -> bool:
    """Return whether the optimizer's one parameter is larger than a block, and `step_in_blocks` would equal its `step`."""
    if type(optimizer) not in ELEMENT_WISE:
        return False
    group = optimizer.param_groups[0]
    x = group["params"][0]
    if x.numel() <= _get_block_size(x) or len(optimizer.param_groups) > 1 or len(group["params"]) > 1:
        return False
    if group.get("fused") or group.get("differentiable") or x.ndim != 2 or x.grad.layout != torch.strided:
        return False
    return all(isinstance(hook, BlockHook) for hook in hooks) and not any(hook.reads_rows for hook in hooks[1:])


@torch.no_grad()
def step_in_blocks(optimizer: optim.Optimizer, hooks: Sequence[BlockHook], step: Callable[[Any], Any]) -> None:
    """Update the optimizer's one parameter x (m, d) block by block. `step(optimizer)` runs per block, and must call no hooks."""
    (group,) = optimizer.param_groups
    (param,) = group["params"]
    x = param.data
    g = param.grad
    state = optimizer.state[param]
    before = dict(state)
    edits = [hook.prepare(g) for hook in hooks]
    after = dict(state)
    try:
        for index in _split(x):
            param.grad = None
            param.data = x[index]
            param.grad = g[index]
            given = {name: _select(value, index) for name, value in before.items()}
            stepped = dict(given)
            optimizer.state[param] = stepped
            for edit in edits:
                edit(group, index)
            step(optimizer)
            for name, value in stepped.items():
                if not (isinstance(value, Tensor) and value.ndim):
                    after[name] = value
                elif value is not given.get(name):  # the first step creates the buffers
                    if after.get(name) is None:
                        after[name] = value.new_empty(x.shape)
                    after[name][index] = value
        state.update(after)
    finally:
        param.grad = None
        param.data = x
        optimizer.state[param] = state


def _select(value: Any, index: Index) -> Any:
    """Return a view of one block of a buffer. A step count is copied instead, because every block increments it."""
    if not isinstance(value, Tensor):
        return value
    return value[index] if value.ndim else value.clone()


def _get_block_size(x: Tensor) -> int:
    return BLOCK * torch.get_num_threads() if x.is_cpu else DEVICE_BLOCK


def _split(x: Tensor) -> Iterator[Index]:
    """Yield the indices of blocks of whole rows, or of parts of one row if a row is larger than a block."""
    m, d = x.shape
    size = _get_block_size(x)
    height = math.ceil(size / d)
    for row in range(0, m, height):
        for column in range(0, d, size):
            yield slice(row, row + height), slice(column, column + size)
