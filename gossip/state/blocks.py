"""Steps large rows block by block. An optimizer's temporary tensors then have the size of a block, and not that of all models."""

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, optim

BLOCK = 1 << 18  # numbers for each thread of a CPU, which then fit its cache
DEVICE_BLOCK = 1 << 26  # numbers on an accelerator, where every block launches kernels of its own
# Each number is stepped alone, and every buffer has the shape of the parameter or no axes. A subclass need not be so.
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
        reads_rows: whether `prepare` reads the gradient. No other hook may then come before this one.
    """

    reads_rows = False

    @abstractmethod
    def prepare(self, g: Tensor) -> Edit:
        """What to do to each block in a step along the gradients g (m, d)."""

    @abstractmethod
    def __call__(self, optimizer: optim.Optimizer, args: Any, kwargs: Any) -> None:
        """The same for all rows at once, as torch calls it."""


def can_step_in_blocks(optimizer: optim.Optimizer, hooks: Sequence[Any]) -> bool:
    """Whether the optimizer's one parameter is larger than a block, and `step_in_blocks` would give the numbers of its `step`."""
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
    """One step of the optimizer's parameter x (m, d). `step(optimizer)` is called for each block, and must call no hooks."""
    (group,) = optimizer.param_groups
    (param,) = group["params"]
    x, g, state = param.data, param.grad, optimizer.state[param]
    before, edits = dict(state), [hook.prepare(g) for hook in hooks]
    after = dict(state)
    try:
        for index in _split(x):
            param.grad = None
            param.data = x[index]
            param.grad = g[index]
            given = {name: _select(value, index) for name, value in before.items()}
            optimizer.state[param] = stepped = dict(given)
            for edit in edits:
                edit(group, index)
            step(optimizer)
            for name, value in stepped.items():
                if not (isinstance(value, Tensor) and value.ndim):
                    after[name] = value
                elif value is not given.get(name):  # the first step makes the buffers
                    if after.get(name) is None:
                        after[name] = value.new_empty(x.shape)
                    after[name][index] = value
        state.update(after)
    finally:
        param.grad = None
        param.data, optimizer.state[param] = x, state


def _select(value: Any, index: Index) -> Any:
    """A view of a buffer's block. A step count is copied, as every block advances it."""
    if not isinstance(value, Tensor):
        return value
    return value[index] if value.ndim else value.clone()


def _get_block_size(x: Tensor) -> int:
    return BLOCK * torch.get_num_threads() if x.is_cpu else DEVICE_BLOCK


def _split(x: Tensor) -> Iterator[Index]:
    """Blocks of whole rows, or of parts of one row if that is larger than a block."""
    (m, d), size = x.shape, _get_block_size(x)
    height = math.ceil(size / d)
    for row in range(0, m, height):
        for column in range(0, d, size):
            yield slice(row, row + height), slice(column, column + size)
