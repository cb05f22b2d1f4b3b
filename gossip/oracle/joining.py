"""Cuts and joins the outputs and targets of a model along their samples, so that a loss can see other batches than the model."""

import copy
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from gossip.oracle.calls import mapped, tensors
from gossip.oracle.looped import Job, Looped, Profile
from gossip.oracle.objective import Objective, Traced
from gossip.oracle.replica import Buffers


class Scored(NamedTuple):
    """The outputs of a model for some samples, with their targets.

    Attributes:
        axes: for each tensor of the outputs, the axis of the samples. That of the targets is 0.
    """

    outputs: Any
    targets: Any
    axes: Sequence[int]

    @property
    def size(self) -> int:
        """The number of samples."""
        return tensors(self.outputs)[0].shape[self.axes[0]]

    def cut(self, part: slice) -> "Scored":
        """Some of the samples."""
        pieces = [
            t.narrow(axis, part.start, part.stop - part.start) for t, axis in zip(tensors(self.outputs), self.axes)
        ]
        return Scored(_replace_tensors(self.outputs, pieces), mapped(lambda t: t[part], self.targets), self.axes)

    def differentiate(self, objective: Objective) -> tuple[Traced, list[Tensor | None]]:
        """The loss, and its gradient with respect to each tensor of the outputs; None for those that it does not use."""
        leaves = [t.detach().requires_grad_(t.is_floating_point()) for t in tensors(self.outputs)]
        with torch.enable_grad():
            outputs = _replace_tensors(self.outputs, [t.clone() for t in leaves])  # a loss may work in place
            traced = objective.trace(lambda _: outputs, None, mapped(torch.clone, self.targets))
            if traced.value.requires_grad:
                traced.value.backward()
        return traced._replace(value=traced.value.detach()), [t.grad for t in leaves]


def join(parts: Sequence[Scored]) -> Scored:
    """All samples of these parts, in their order."""
    first = parts[0]
    columns = zip(*(tensors(part.outputs) for part in parts), strict=True)
    outputs = _replace_tensors(first.outputs, [torch.cat(column, axis) for column, axis in zip(columns, first.axes)])
    return Scored(outputs, mapped(lambda *each: torch.cat(each), *(part.targets for part in parts)), first.axes)


def find_sample_axes(outputs: Any, size: int, shorter: Any = None) -> list[int] | None:
    """For each tensor of the outputs of `size` samples, the axis that has these; None unless all have one.

    Args:
        shorter: the outputs of one sample less, which tell the samples from another axis of their length.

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
    looped: Looped, objective: Objective, jobs: Sequence[Job], axes: Sequence[int], profile: Profile
) -> tuple[Tensor, Buffers]:
    """The gradient of any loss L of a whole batch, with the activations of one part in memory.

    First all parts run without gradients, and L is differentiated with respect to their joined outputs. Then each part runs again
    with the same random numbers, and its share of that gradient is propagated back.

    Args:
        jobs: one for each part. They have the same row, buffers and `g`, which gets the gradient.

    Returns:
        The loss, and the buffers after all parts.
    """
    scored, buffers = [], [jobs[0].buffers]
    for job in jobs:
        outputs, written = looped.outputs_of_job(job._replace(buffers=buffers[-1]))
        scored.append(Scored(outputs, job.batch[1], axes))
        buffers.append(written)
    sizes = [part.size for part in scored]
    traced, gradients = join(scored).differentiate(objective)
    del scored
    shares = [[None] * len(jobs) if g is None else g.split(sizes, axis) for g, axis in zip(gradients, axes)]
    total, own = jobs[0].g.zero_(), torch.empty_like(jobs[0].g)
    for job, before, cotangents in zip(jobs, buffers, zip(*shares)):
        again = job._replace(g=own, batch=(mapped(torch.clone, job.batch[0]), cotangents), buffers=before)
        looped.gradients(Objective(_inner_product), [again], profile)
        total += own
    return traced.value, buffers[-1]


def _inner_product(outputs: Any, cotangents: Sequence[Tensor | None]) -> Tensor:
    """Σ ⟨output, cotangent⟩. With the cotangents ∂L/∂outputs, its gradient is the share of these outputs in that of L."""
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
