"""Measures how much the workers' gradients differ: ζ² = (1/n) Σ‖∇fᵢ(x) − ∇f(x)‖² at the common start, over all samples."""

import copy
from typing import Any, NamedTuple, cast

import torch
from torch import Tensor

from experiments.data.lazy_partition import LazyBatches
from experiments.data.protocols import HasBatches, supports
from experiments.data.supervised import losses
from experiments.data.supervised.batches import Batches
from experiments.data.supervised.task import Supervised
from gossip.oracle.buffers import buffers_of
from gossip.oracle.criteria import Observer

BATCH = 2048  # samples per gradient


class Heterogeneity(NamedTuple):
    """The variance ζ² of the workers' gradients, and the squared norm ‖∇f(x)‖² of their mean for comparison."""

    zeta2: float
    norm2: float

    def __str__(self) -> str:
        ratio = f", {self.zeta2 / self.norm2:.3g} times ‖∇f‖²" if self.norm2 else ""
        return f"gradients at the start differ by ζ² = (1/n) Σ‖∇fᵢ − ∇f‖² = {self.zeta2:.4g}{ratio}"


def heterogeneity(task: Any, x: Tensor | None = None) -> Heterogeneity:
    """Measure how much the workers' gradients differ at the parameters x (d,), by default the task's initial ones.

    >>> from experiments.data.tasks.quadratic import Quadratic
    >>> heterogeneity(Quadratic(torch.tensor([[1.0, 0.0], [3.0, 0.0]])))  # gradients −1 and −3
    Heterogeneity(zeta2=1.0, norm2=4.0)
    """
    x = (task.initial() if x is None else x)[None]
    with buffers_of(task).by_row([]):  # these passes must not update the workers' buffers
        g = torch.stack([_gradient(task, x, worker).clone() for worker in range(task.n)])
    mean = g.mean(0)
    return Heterogeneity(float((g - mean).square().sum(1).mean()), float(mean.square().sum()))


def _gradient(task: Any, x: Tensor, worker: int) -> Tensor:
    """Return a worker's gradient in float64, over all its samples if their indices are stored, or else on its first batch."""
    if not supports(task, HasBatches) or isinstance(task.batches, LazyBatches):
        return task.gradient(x, torch.tensor([worker]), 0)[0][0].cpu().double()
    task = cast("Any", copy.copy(task))
    part = task.partition[worker]
    first = torch.tensor([0])
    total = torch.zeros(x.shape[1], dtype=torch.float64)
    total_weight = 0.0
    for samples in part.split(BATCH):
        task.batches = Batches([samples], None, 0)
        weight = len(samples)
        if isinstance(task, Supervised) and len(part) > BATCH:
            ((inputs, targets),) = task.each_batch(first, 0)
            with Observer() as observer:
                outputs = task.oracle.outputs(x[0], inputs)
            _, weight, is_mean = losses.weighed(task.loss, outputs, targets, observer)
            if not is_mean:
                task.batches = Batches([part], None, 0)
                return task.gradient(x, first, 0)[0][0].cpu().double()
        total += task.gradient(x, first, 0)[0][0].cpu().double() * weight
        total_weight += weight
    return total / total_weight
