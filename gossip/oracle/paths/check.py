"""Compares a path with the loop, and tells a mistake from rounding.

Rounding flips ReLUs, and BatchNorm magnifies that: in bfloat16, two right passes of ResNet-20 differ by a quarter of the
gradient's norm. So if the results are not close, the loop runs again with its parameters and inputs moved by as much as rounding
moves them. A path may be twice as far from the loop as that second run is.
"""

import math
from typing import NamedTuple

import torch
from torch import Tensor

from gossip.devices import fork_rng
from gossip.oracle.calls import cloned, mapped, tensors
from gossip.oracle.paths.loop import Loop
from gossip.oracle.paths.protocol import Path, Step

_TF32 = 2.0**-10  # the precision of a GPU's convolutions, and of its matrix products if the user allows it
_Results = dict[str, list[Tensor]]


class Finding(NamedTuple):
    """How a path differs from the loop, or None; and whether a difference could have shown, unlike at a gradient of zero."""

    difference: str | None
    is_conclusive: bool


def run_and_compare(path: Path, loop: Loop, step: Step) -> tuple[Tensor, Finding]:
    """Call `path(step)`, and compare its first and last worker with the loop. The comparison changes no state."""
    rows = slice(None, None, max(1, len(step.x) - 1))
    with torch.inference_mode(False):
        if step.keys is None and step.profile.draws:  # both sides need the same random numbers
            trial = step.copy(slice(None))._replace(keys=torch.arange(len(step.x), device="cpu"))
            finding = run_and_compare(path, loop, trial)[1]
            return path(step), finding
        before = step.copy(rows)
    losses = path(step)
    with torch.inference_mode(False), torch.no_grad(), fork_rng(step.x.device):
        found = _collect(step.g[rows], losses[rows], step._replace(buffers=step.buffers.copy(range(len(step.x))[rows])))
        return losses, _judge(found, loop, before)


def _judge(found: _Results, loop: Loop, step: Step) -> Finding:
    precision = step.profile.precision
    if step.x.dtype == torch.float32 and not step.x.is_cpu:
        precision = max(precision, _TF32)
    expected = _run(loop, step, 0.0)
    sizes = {name: _measure_norm(values) for name, values in expected.items()}
    if not math.isfinite(sum(sizes.values())):
        return Finding(None, is_conclusive=False)
    distances = {name: _measure_distance(found[name], values) for name, values in expected.items()}
    suspects = [name for name in expected if not distances[name] <= min(0.1, precision**0.25) * sizes[name]]
    moved = _run(loop, step, precision) if suspects else {}
    for name in suspects:
        noise = _measure_distance(moved[name], expected[name])
        if 2 * noise < sizes[name]:
            is_wrong = not distances[name] <= 2 * noise
        else:  # The noise hides the direction. A norm that it leaves alone still shows.
            is_steady = 0.5 * sizes[name] <= _measure_norm(moved[name]) <= 2 * sizes[name]
            has_vanished = is_steady and _measure_norm(found[name]) < 0.1 * sizes[name]
            is_wrong = has_vanished or (math.isfinite(noise) and not distances[name] <= 20 * noise)
            if not is_wrong:
                return Finding(None, is_conclusive=False)
        if is_wrong:
            return Finding(f"changes the {name} by {distances[name]:.2g} at a norm of {sizes[name]:.2g}", True)
    return Finding(None, is_conclusive=sizes["gradient"] > 0)


def _run(loop: Loop, step: Step, precision: float) -> _Results:
    """Run the loop on a copy of the step, in which each number is moved as operations of this `precision` would."""
    generator = torch.Generator().manual_seed(0)

    def move(t: Tensor) -> Tensor:
        if not t.is_floating_point() or t.layout != torch.strided:
            return t
        shift = torch.rand(t.shape, generator=generator, device="cpu").sub_(0.5).to(t)
        summed = min(
            32 * torch.finfo(t.dtype).eps, _TF32
        )  # the error of a long sum, which does not vanish with its value
        return t + shift * ((precision / 2 + summed) * t.abs().nan_to_num(posinf=0.0) + summed)

    x = step.x.detach().clone() if step.x.is_inference() or step.profile.writes_parameters else step.x.detach()
    inputs, targets = cloned(step.batch)
    if precision:
        x = move(x)
        inputs = mapped(move, inputs)
    step = step._replace(x=x, batch=(inputs, targets), buffers=step.buffers.copy(range(len(x))))
    if precision:
        step = step._replace(g=torch.empty_like(step.g))
    return _collect(step.g, loop(step), step)


def _collect(g: Tensor, losses: Tensor, step: Step) -> _Results:
    others = [dict(sorted(step.buffers.others[row].items())) for row in sorted(step.buffers.others)]
    return {"gradient": list(g), "loss": [losses], "buffers": [*step.buffers.flat, *tensors(others)]}


def _measure_norm(values: list[Tensor]) -> float:
    return _measure_distance(values, [t.new_zeros(()).expand_as(t) for t in values])


def _measure_distance(found: list[Tensor], expected: list[Tensor]) -> float:
    if [t.shape for t in found] != [t.shape for t in expected]:
        return math.inf
    dtypes = [torch.promote_types(t.dtype, torch.float32) for t in expected]
    return math.hypot(*(float(torch.dist(a.to(dtype), b.to(dtype))) for a, b, dtype in zip(found, expected, dtypes)))
