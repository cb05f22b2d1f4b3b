"""Splits and concatenates model outputs and targets by sample, so that the loss can use another batch size than the model."""

import copy
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from gossip.oracle.calls import cloned, mapped, tensors
from gossip.oracle.objective import Objective, Traced
from gossip.oracle.paths.loop import Loop
from gossip.oracle.paths.profile import Profile
from gossip.oracle.replica import Buffers
from gossip.oracle.runner import Job, Runner


class Scored(NamedTuple):
    """The outputs of a model for some samples, with their targets.

    Attributes:
        axes: the batch axis of each tensor in the outputs. The batch axis of the targets is 0.
    """

    outputs: Any
    targets: Any
    axes: Sequence[int]

    @property
    def size(self) -> int:
        """The number of samples."""
        return tensors(self.outputs)[0].shape[self.axes[0]]

    def cut(self, part: slice) -> "Scored":
        """Return the outputs and targets of the samples in `part`."""
        pieces = [
            t.narrow(axis, part.start, part.stop - part.start) for t, axis in zip(tensors(self.outputs), self.axes)
        ]
        return Scored(_replace_tensors(self.outputs, pieces), mapped(lambda t: t[part], self.targets), self.axes)

    def differentiate(self, objective: Objective) -> tuple[Traced, list[Tensor | None]]:
        """Return the loss and its gradient with respect to each output tensor. The gradient of an unused tensor is None."""
        leaves = [t.detach().requires_grad_(t.is_floating_point()) for t in tensors(self.outputs)]
        with torch.enable_grad():
            outputs = _replace_tensors(self.outputs, [t.clone() for t in leaves])  # a loss may work in place
            traced = objective.trace(lambda _: outputs, None, cloned(self.targets))
            if traced.value.requires_grad:
                traced.value.backward()
        return traced._replace(value=traced.value.detach()), [t.grad for t in leaves]


def join(parts: Sequence[Scored]) -> Scored:
    """Concatenate the outputs and targets of the parts along their batch axes."""
    first = parts[0]
    columns = zip(*(tensors(part.outputs) for part in parts), strict=True)
    outputs = _replace_tensors(first.outputs, [torch.cat(column, axis) for column, axis in zip(columns, first.axes)])
    return Scored(outputs, mapped(lambda *each: torch.cat(each), *(part.targets for part in parts)), first.axes)


def find_sample_axes(outputs: Any, size: int, shorter: Any = None) -> list[int] | None:
    """Return the batch axis of each tensor in the outputs for `size` samples, or None if some tensor has no such axis.

    Args:
        shorter: the outputs for `size - 1` samples. They distinguish the batch axis from another axis of the same length.

    >>> find_sample_axes(torch.ones(4, 4, 9), 4, torch.ones(4, 3, 9)), find_sample_axes(torch.ones(16, 9), 4)
    ([1], None)
    """
    axes = []
    for i, tensor in enumerate(tensors(outputs)):
        found = [axis for axis, length in enumerate(tensor.shape) if length == size]
        if shorter is not None:
            found = [axis for axis in found if tensors(shorter)[i].shape[axis : axis + 1] == (size - 1,)]
        if not found or (shorter is not None and len(found) > 1):
            return None
        axes.append(found[0])
    return axes or None


def joined_gradient(
    runner: Runner, objective: Objective, jobs: Sequence[Job], axes: Sequence[int], profile: Profile
) -> tuple[Tensor, Buffers]:
    """Compute the exact gradient of any loss L of a whole batch, while storing the activations of only one micro-batch.

    First all micro-batches run without gradients, and L is differentiated with respect to their concatenated outputs. Then each
    micro-batch runs again with the same random numbers, and its slice of that gradient is backpropagated.

    Args:
        jobs: one per micro-batch. They have the same parameters, buffers and `g`, into which the gradient is written.

    Returns:
        The loss, and the buffers after all micro-batches.
    """
    scored = []
    buffers = [jobs[0].buffers]
    for job in jobs:
        outputs, written = runner.outputs_of_job(job._replace(buffers=buffers[-1]))
        scored.append(Scored(outputs, job.batch[1], axes))
        buffers.append(written)
    sizes = [part.size for part in scored]
    traced, gradients = join(scored).differentiate(objective)
    del scored
    split_gradients = [[None] * len(jobs) if g is None else g.split(sizes, axis) for g, axis in zip(gradients, axes)]
    loop = Loop(runner, Objective(_inner_product))
    total = jobs[0].g.zero_()
    part_gradient = torch.empty_like(jobs[0].g)
    for job, before, cotangents in zip(jobs, buffers, zip(*split_gradients)):
        second_pass = job._replace(g=part_gradient, batch=(cloned(job.batch[0]), cotangents), buffers=before)
        loop.run_jobs([second_pass], profile)
        total += part_gradient
    return traced.value, buffers[-1]


def _inner_product(outputs: Any, cotangents: Sequence[Tensor | None]) -> Tensor:
    """Return Σ ⟨output, cotangent⟩. With the cotangents ∂L/∂outputs, its gradient is what these outputs add to that of L."""
    pairs = zip(tensors(outputs), cotangents, strict=True)
    products = [(output * cotangent).sum() for output, cotangent in pairs if cotangent is not None]
    return sum(products) if products else tensors(outputs)[0].sum() * 0  # type: ignore[return-value]


def _replace_tensors(outputs: Any, new: Sequence[Tensor]) -> Any:
    remaining = iter(new)
    replaced = mapped(lambda _: next(remaining), outputs)
    if not isinstance(outputs, Mapping):
        return replaced
    same_class: Any = copy.copy(outputs)  # a loss may read the attributes of a ModelOutput of transformers
    for key, value in replaced.items():
        same_class[key] = value
    return same_class
