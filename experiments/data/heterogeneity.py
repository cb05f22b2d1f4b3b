"""Measures how much the workers' gradients differ: ζ² = (1/n) Σ‖∇fᵢ(x) − ∇f(x)‖² at the common start, over all samples."""

import copy
import math
import warnings
from typing import Any, NamedTuple, cast

import torch
from torch import Tensor, nn

from experiments.data.protocols import HasBatches, supports
from experiments.data.sampling.batches import Batches
from experiments.data.sampling.lazy_partition import LazyBatches
from experiments.data.supervised import losses
from experiments.data.supervised.evaluation import activations
from experiments.data.supervised.own_loss import Tracer
from experiments.data.supervised.task import Supervised
from experiments.data.tasks.quadratic import Quadratic
from gossip.oracle.accumulation.parts import Rule
from gossip.oracle.buffers import buffers_of
from gossip.oracle.criteria import Observer

BATCH = 2048  # the maximum number of samples per gradient
ACTIVATIONS = 2**26  # the maximum number of activations per gradient, unless a training batch has more
UNSPLIT = 4  # this many times as much is allowed if smaller blocks would change the gradient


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
    if isinstance(task, Quadratic):  # the noise is no part of ∇fᵢ
        task = copy.copy(task)
        task.sigma = 0.0
    x = (task.initial() if x is None else x)[None]
    mean = torch.zeros(x.shape[1], dtype=torch.float64)
    squares = 0.0
    with buffers_of(task).by_row([]):  # these passes must not update the workers' buffers
        limit = _count_fitting_samples(task)
        for worker in range(task.n):  # Welford's algorithm holds one gradient at a time
            deviation = _gradient(task, x, worker, limit) - mean
            mean += deviation / (worker + 1)
            squares += float(deviation.square().sum()) * worker / (worker + 1)
    return Heterogeneity(squares / task.n, float(mean.square().sum()))


@torch.no_grad()
def _count_fitting_samples(task: Any) -> int:
    """Return the number of samples whose gradient takes little memory, or no more than a training step does."""
    if not isinstance(task, Supervised):
        return BATCH
    inputs, _ = next(task.blocks(task.test, 2))  # BatchNorm needs at least two samples
    per_sample = max(1, activations(task.oracle.model, inputs) // 2)
    return max(ACTIVATIONS // per_sample, math.ceil(task.batch_size))


def _choose_block_size(task: Any, samples: int, limit: int) -> int:
    """Return the number of a worker's samples per gradient. Warn if the `limit` of the memory affects the result."""
    needed = min(samples, BATCH)
    if needed <= limit:
        return BATCH
    modules = list(task.oracle.model.modules())
    has_batchnorm = any(isinstance(each, nn.modules.batchnorm._BatchNorm) for each in modules)
    has_dropout = any(isinstance(each, nn.modules.dropout._DropoutNd) and each.p > 0 for each in modules)
    if not (has_batchnorm or has_dropout or task._augment is not None):
        return limit
    if needed <= UNSPLIT * limit:
        return BATCH
    warnings.warn(
        f"To fit in memory, ζ² uses blocks of {limit} samples instead of up to {BATCH}. With BatchNorm, dropout or "
        "augmentation, its value depends on that size.",
        stacklevel=4,
    )
    return limit


def _gradient(task: Any, x: Tensor, worker: int, limit: int) -> Tensor:
    """Return a worker's gradient in float64, over all its samples if their indices are stored, or else on its first batch.

    Args:
        limit: the number of samples that fit in memory at once.
    """
    if not supports(task, HasBatches) or isinstance(task.batches, LazyBatches):
        result = task.gradient(x, torch.tensor([worker]), 0)
        return (result if isinstance(result, Tensor) else result[0])[0].cpu().double()
    rule, fits = task.evaluator.loss_rule if isinstance(task, Supervised) else (None, True)
    task = cast("Any", copy.copy(task))
    part = task.partition[worker]
    workers = torch.tensor([worker])
    if isinstance(task, Supervised):  # All take the place of worker 0, and so share its dropout and augmentation.
        task._weights = None if task._weights is None else task._weights[workers]
        task._flipped = {0: task._flipped[worker]} if worker in task._flipped else {}
        workers = torch.tensor([0])
    total = torch.zeros(x.shape[1], dtype=torch.float64)
    total_weight = 0.0
    size = _choose_block_size(task, len(part), limit)
    blocks = list(part.split(size))
    if len(blocks[-1]) == 1 < size:  # BatchNorm cannot normalise a single sample
        blocks[-2:] = [torch.cat(blocks[-2:])]
    for samples in blocks:
        task.batches = _as_full_batch(samples, task.n)
        weight: float = 1 if rule is Rule.SUM else len(samples)
        if isinstance(task, Supervised) and len(blocks) > 1:
            ((inputs, targets),) = task.each_batch(workers, 0)
            with Tracer((inputs, targets), rule) if rule else Observer() as observer:
                outputs = task.oracle.outputs(x[0], inputs)
            if isinstance(observer, Tracer):
                weight = float(observer.weigh(task.loss, outputs, targets)[1])
                is_mean = fits
            else:
                _, weight, is_mean = losses.weighed(task.loss, outputs, targets, observer)
            del outputs, observer  # free them before the gradient is computed
            if not is_mean and len(part) <= UNSPLIT * limit:
                task.batches = _as_full_batch(part, task.n)
                return task.gradient(x, workers, 0)[0][0].cpu().double()
            if not is_mean:
                warnings.warn(
                    f"ζ² uses the average gradient of blocks of {size} samples, because the loss is not known to be a mean "
                    "over samples, and all samples of a worker would take too much memory.",
                    stacklevel=3,
                )
        if weight:  # the mean over no targets is NaN
            total += task.gradient(x, workers, 0)[0][0].cpu().double() * weight
            total_weight += weight
    return total if rule is Rule.SUM else total / total_weight


def _as_full_batch(samples: Tensor, n: int) -> Batches:
    """Return a sampler that gives these samples to each of n workers."""
    batches = Batches([samples], None, 0)
    batches._rows = samples.expand(n, -1)
    return batches
