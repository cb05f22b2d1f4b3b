"""The element-wise parts of an outer step, as in DiLoCo. For float32 on a CPU, `outer_step.cpp` does each in one pass."""

from ctypes import POINTER, c_float, c_int, c_int64
from pathlib import Path

import torch
from torch import Tensor
from torch.autograd.graph import increment_version

from gossip.state.optimizer import LocalOptimizer, RowOptimizer, is_plain_sgd
from gossip.utils.native import OptionalLibrary, Rows, is_addressable

LIBRARY = OptionalLibrary(
    Path(__file__).with_suffix(".cpp"),
    add_change=(c_int64, c_int64, *[POINTER(Rows)] * 3, c_float, c_int),
    step_outer=(c_int64, c_int64, *[POINTER(Rows)] * 4, c_float, c_float, c_int, c_int),
)
SMALLEST = 1 << 16  # for fewer elements, the kernel would not earn back its compilation time


def add_change(e: Tensor, phi: Tensor, x: Tensor, beta: float) -> None:
    """Compute e ← β e + φ − x in place, for rows (m, d)."""
    if _fits_kernel(e, phi, x) and (library := LIBRARY.load()):
        library.add_change(*e.shape, Rows.of(e), Rows.of(phi), Rows.of(x), beta, torch.get_num_threads())
        increment_version(e)
    else:
        torch.add(phi, e, alpha=beta, out=e).sub_(x)


def step_outer(outer: RowOptimizer, phi: Tensor, gradient: Tensor, x: Tensor | None, keeps: bool = False) -> None:
    """Update φ (m, d) with the outer optimizer. Then set x ← φ, or x ← x + φ if `keeps` is true.

    `gradient` is overwritten, and may be the same tensor as x. If x is None, only φ changes.
    """
    if x is not None and _step_compiled(outer, phi, gradient, x, keeps):
        return
    is_sgd = isinstance(outer, LocalOptimizer) and type(outer.optimizer) is torch.optim.SGD
    group = outer.optimizer.param_groups[0] if is_sgd else {}
    if is_sgd and group["nesterov"] and not group["fused"]:
        # With either option, Nesterov's SGD needs no memory for one more model. A fused step is a single pass, but on a CPU it
        # rounds the last elements differently, and the rows of φ must stay equal.
        option = "fused" if _can_fuse(outer, phi, gradient) else "foreach"
        before = group[option]
        group[option] = True
        try:
            outer.step(phi, gradient)
        finally:
            group[option] = before
    else:
        outer.step(phi, gradient)
    if x is not None and keeps:
        x.add_(phi)
    elif x is not None:
        x.copy_(phi)


def _can_fuse(outer: RowOptimizer, phi: Tensor, gradient: Tensor) -> bool:
    rows = phi, gradient, *outer.tensors.values()
    kind = torch.accelerator.current_accelerator()  # torch has a fused step for every type of accelerator
    return kind is not None and phi.device.type == kind.type and all(part.is_contiguous() for part in rows)


def _step_compiled(outer: RowOptimizer, phi: Tensor, gradient: Tensor, x: Tensor, keeps: bool) -> bool:
    """Run `step_outer` in the C++ kernel if the optimizer is SGD with Nesterov momentum or none. Return whether it ran."""
    if type(outer) is not LocalOptimizer or outer.scheduler is not None or hasattr(outer.optimizer, "row_layout"):
        return False
    if not is_plain_sgd(outer.optimizer):
        return False
    group = outer.optimizer.param_groups[0]
    velocity = outer.tensors.get("momentum_buffer")
    if not group["momentum"]:
        velocity = None
    elif not group["nesterov"] or group["dampening"] or velocity is None:  # the first step makes the buffer
        return False
    written = [phi, x] if velocity is None else [phi, x, velocity]
    if not (_fits_kernel(gradient, *written) and (library := LIBRARY.load())):
        return False
    rows = (Rows.of(part) for part in (phi, gradient, velocity, x))
    library.step_outer(*phi.shape, *rows, group["lr"], group["momentum"], keeps, torch.get_num_threads())
    increment_version(written)
    return True


def _fits_kernel(*rows: Tensor) -> bool:
    return rows[0].numel() >= SMALLEST and all(is_addressable(part) and part.shape == rows[0].shape for part in rows)
