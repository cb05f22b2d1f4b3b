"""Finds out by trial steps whether an optimizer treats the matrix of all workers as it treats one worker's parameters."""

import enum
import math
from collections.abc import Sequence

import torch
from torch import Tensor

from gossip.state.decay import WithoutDecay
from gossip.state.layout import Layout
from gossip.state.optimizer import (
    LocalOptimizer,
    NotElementWise,
    OptimizerFactory,
    adapt_options,
    refuse_unless_row_wise,
    split_made,
)
from gossip.state.python_state import copy_value, find_changes, has_tensor_with_axes, is_plain
from gossip.utils.once import in_trial

Shape = tuple[int, ...]
_STEPS = 16  # RAdam may rest for five steps, and AdaShift for ten
_LONGEST_AXIS = {1: 4096, 2: 128}  # by the number of axes; 16 for kernels
_ELEMENTS = 1 << 18  # of all workers' rows


class Finding(enum.Enum):
    """Whether the trials have found a difference, and if the first small ones did."""

    NOTHING = enum.auto()
    AT_ONCE = enum.auto()
    LATER = enum.auto()
    IN_DECAY = enum.auto()  # it is element-wise, but `WithoutDecay` cannot apply its weight decay


def mixes_rows(factory: OptimizerFactory, like: Tensor) -> bool:
    """Return whether `LocalOptimizer` would refuse the factory as not element-wise."""
    try:
        with in_trial():  # its caveat on groups holds only if the run steps rows
            refuse_unless_row_wise(factory, like)
    except Exception as error:  # `LocalOptimizer` raises any other error again, if the algorithm uses this factory
        return isinstance(error, NotElementWise)
    return False


def look_for_difference(factory: OptimizerFactory, like: Tensor, shapes: Sequence[Shape], n: int) -> Finding:
    """Compare steps on the rows of n workers with a plain loop on parameters of these shapes, within limits on the size.

    This finds what the two short rows of `refuse_unless_row_wise` do not: clipping at a large global norm, a rule for matrices
    (Ranger) or for large ones (Adafactor), and a rule for gradients that are almost orthogonal to the weights (AdamP).
    """
    if mixes_rows(factory, like):
        return Finding.AT_ONCE
    try:
        if steps := _count_steps_to_difference(factory, [(8,)], 8):
            return Finding.AT_ONCE if steps <= 8 and not _has_options_by_shape(factory) else Finding.LATER
        # One that keeps the workers apart, but takes a whole row as a unit, is written for rows.
        if _count_steps_to_difference(factory, [(4,)], 1, spare=4):
            return Finding.NOTHING
        shapes = _select_shapes(shapes)
        n = min(n, max(4, _ELEMENTS // sum(map(math.prod, shapes))))
        return Finding.LATER if _count_steps_to_difference(factory, shapes, n) else Finding.NOTHING
    except Exception:  # it is written for rows, or the run reports its error
        return Finding.NOTHING


def decays_otherwise(factory: OptimizerFactory) -> bool:
    """Return whether the optimizer's own weight decay differs from the one that `WithoutDecay` applies in its place."""
    positions = torch.arange(64, dtype=torch.float64, device="cpu").view(2, -1)
    layout = Layout.of([("x", positions[0])])
    scales = 10 ** (1 - positions % 8)  # so that a decay of any size matters beside some gradients

    def train(make: OptimizerFactory) -> Tensor:
        x = positions.sin()
        with in_trial(), torch.random.fork_rng(devices=[]):
            local = LocalOptimizer(make, x, probe=False)
            for step in range(_STEPS):
                local.step(x, scales * (positions * (step + 2)).cos())
        return x

    try:
        own = train(factory)
        replaced, without = (train(WithoutDecay(factory, names, layout)) for names in ((), ("x",)))
    except Exception:  # the run reports its error
        return False
    return bool((replaced - own).norm() > 1e-4 * (without - own).norm() + 1e-14)


def is_written_for_rows(factory: OptimizerFactory) -> bool:
    """Return whether the optimizer steps a model's parameters otherwise than their row, or cannot step them."""
    try:
        return _count_steps_to_difference(factory, [(2, 3), (2,)], 2) is not None
    except Exception:
        return True


def _select_shapes(shapes: Sequence[Shape]) -> list[Shape]:
    """Return the first and the last shapes and the widest of each number of axes, with shortened axes."""
    shapes = [tuple(min(size, _LONGEST_AXIS.get(len(shape), 16)) for size in shape) for shape in shapes]
    widest = {len(shape): shape for shape in sorted(shapes, key=sorted)}
    ends = shapes if len(shapes) <= 6 else shapes[:4] + shapes[-2:]
    return ends + [shape for shape in widest.values() if shape not in ends]


def _has_options_by_shape(factory: OptimizerFactory) -> bool:
    first, second = (split_made(factory([torch.nn.Parameter(torch.ones(shape))]))[0] for shape in ((8,), (8, 8)))
    return bool(find_changes(_get_options(first), _get_options(second)))


def _get_options(optimizer: torch.optim.Optimizer) -> dict[str, object]:
    group = next((group for group in optimizer.param_groups if group["params"]), {})
    return {key: value for key, value in group.items() if is_plain(value) and not has_tensor_with_axes(value)}


def _count_steps_to_difference(
    factory: OptimizerFactory, shapes: Sequence[Shape], n: int, spare: int = 0
) -> int | None:
    """Return the number of steps after which the first of n rows differs from a plain loop, or None if it never does.

    Each row ends with `spare` elements that the plain loop lacks.
    """
    sizes = [math.prod(shape) for shape in shapes]
    d = sum(sizes)
    positions = torch.arange(n * (d + spare), dtype=torch.float64, device="cpu").view(n, -1)
    start = positions.sin()
    x = start.clone()
    local = LocalOptimizer(factory, x, probe=False)
    params = [torch.nn.Parameter(piece.view(shape).clone()) for piece, shape in zip(start[0, :d].split(sizes), shapes)]
    optimizer, scheduler = split_made(factory(params))
    adapt_options(optimizer, x, scheduler)
    for group in optimizer.param_groups:  # groups by shape alone are no difference
        group.update(copy_value(find_changes(group, _get_options(local.optimizer))))
    for step in range(_STEPS):
        g = (positions * (step + 2)).cos() + 0.5
        overlap = (g * start).sum(1, keepdim=True) / start.square().sum(1, keepdim=True).clamp(min=1e-9)
        g -= (overlap - 0.01) * start
        g[1:] *= 1e8 if step % 2 else 1
        for p, piece in zip(params, g[0, :d].split(sizes)):
            p.grad = piece.view_as(p).clone()
        local.step(x, g)
        optimizer.step()
        if scheduler is not None:
            scheduler.step()
        alone = torch.cat([p.detach().flatten() for p in params])
        if (x[0, :d] - alone).norm() > 1e-4 * (alone - start[0, :d]).norm() + 1e-14:
            return step + 1
    return None
