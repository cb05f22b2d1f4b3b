"""Measures the function that a run minimizes, F(x) = Σ pᵢ fᵢ(x) + (λ/2)‖x‖², in one pass over the workers' samples."""

import logging
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from experiments.data.full_gradient import with_full_gradients
from experiments.data.models import seeded
from experiments.data.protocols import Task
from experiments.record.evaluation.keys import _OBJECTIVE_METRICS
from gossip.algorithm import Algorithm, get_sample_counts
from gossip.devices import as_double
from gossip.oracle.buffers import buffers_of
from gossip.oracle.replica import Buffers
from gossip.run.penalty import get_method_l1, get_task_l1
from gossip.state.decay import _find_coupled_decay
from gossip.state.optimizer import LocalOptimizer
from gossip.utils.caveat import Caveat
from gossip.utils.once import warn_once

log = logging.getLogger(__name__)


class GlobalObjective:
    """The objective of a task under an algorithm's weights pᵢ and weight decay λ. Raises ValueError for an unsuitable task."""

    def __init__(self, task: Task, algorithm: Algorithm) -> None:
        with_full_gradients(task)
        self.algorithm = algorithm

    def measure(self, task: Any, net: Any, x: Tensor, buffers: Buffers, workers: Sequence[int]) -> dict[str, Tensor]:
        """Return F, ‖∇F‖ and ζ² = Σ pᵢ ‖∇fᵢ − ∇f‖² at x (1, d). Every process must call this, with the workers that it hosts."""
        counts = get_sample_counts(self.algorithm) or [1] * task.n
        full = with_full_gradients(task)
        row = as_double(x[0])
        local_mean = torch.zeros_like(row)
        losses, squares, total = row.new_zeros(3)
        with buffers_of(full).by_row([buffers] * task.n):
            for worker in filter(counts.__getitem__, workers):  # Welford's algorithm holds one gradient at a time
                results = seeded(worker, full.gradient, x.clone(), torch.tensor([worker]), 0)
                g, loss = (as_double(result[0]) for result in results)
                total += counts[worker]
                deviation = g - local_mean
                local_mean += deviation * counts[worker] / total
                squares += counts[worker] * deviation @ (g - local_mean)
                losses += counts[worker] * loss

        def average(weighted_sum: Tensor) -> Tensor:
            sums = net.mean(torch.cat((weighted_sum.flatten(), total[None]))[None])[0]
            return sums[:-1] / sums[-1]

        mean = average(total * local_mean)
        loss, zeta2 = average(torch.stack((losses, squares + total * (local_mean - mean).square().sum())))
        decay = as_double(self._find_decay(x)[0]) * row
        layout = getattr(full, "layout", None)
        if layout is not None and layout.unused is not None:  # as in torch, a parameter without gradient does not decay
            unreached = average(row.new_tensor([i in layout.unused for i in range(len(layout.names))]))
            for is_unreached, g, piece in zip(unreached.tolist(), layout.pieces(mean), layout.pieces(decay)):
                if is_unreached and not g.any():
                    piece.zero_()
        objective, gradient = loss + decay @ row / 2, mean + decay
        if l1 := self._find_l1(task):
            objective += l1 * row.abs().sum()
            gradient += (row - gradient).clamp(-l1, l1)  # x − prox(x − ∇F)
        return dict(zip(_OBJECTIVE_METRICS, (objective, gradient.norm(), zeta2)))

    def _find_l1(self, task: Task) -> float | None:
        """Return the task's weight of ‖x‖₁, or else the algorithm's, and say what a penalty means for the metrics."""
        applied = get_method_l1(self.algorithm)
        if applied is None:
            text = "the objective and its gradient_norm leave out the penalty or constraint of the method's own prox"
            warn_once(log, Caveat(text, text), self)
        l1 = get_task_l1(task) or applied
        if l1:
            text = "with an L1 penalty, gradient_norm is ‖x − prox(x − ∇F)‖, which is 0 at the optimum"
            warn_once(log, Caveat(text, text), self)
        return l1

    def _find_decay(self, x: Tensor) -> Tensor:
        decay = torch.zeros_like(x)
        if (factory := self.algorithm.get_optimizer()) is not None:
            for name in _find_coupled_decay(LocalOptimizer(factory, x.clone(), probe=False).optimizer, [decay]):
                text = (
                    f"evaluate_objective leaves out the weight decay of {name}, which is not known to be an L2 penalty."
                )
                warn_once(log, text, self)
        return decay
