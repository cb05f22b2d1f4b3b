"""Support for algorithms with idle workers: per-worker step counts, and gradients of the active workers only."""

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from gossip.clocks.gradient import embed_rows
from gossip.clocks.gradient_watch import GradientWatch, Reads, TaskGradient
from gossip.clocks.rounds import checked_gradient
from gossip.network.network import Network


class Activity:
    """Counts the local steps that each of n workers has taken.

    Attributes:
        taken: (n,) float64. The counts of other processes' workers are those of the last `gather`.
        of_round: for each step of the current round, a mask (m,) of the local workers that took it.
    """

    def __init__(self, n: int) -> None:
        self.taken = torch.zeros(n, dtype=torch.float64)
        self.of_round: list[Tensor] = []

    def count(self, workers: Tensor, active: Tensor, steps: int | Tensor = 1) -> None:
        """Add `steps` to the counts of those local `workers` (m,) for which the mask `active` (m,) is true."""
        self.taken[workers] += active * steps
        self.of_round.append(active)

    def gather(self, net: Network, workers: Tensor) -> None:
        """Update the counts of the other processes' workers. `workers` are the local ones. Every process must call this."""
        self.taken[list(net.meter.ids)] = net.gather(self.taken[workers])

    def load(self, taken: list[float]) -> None:
        """Restore saved counts. If the number of workers has changed, every worker gets the mean count."""
        saved = torch.tensor(taken, dtype=torch.float64)
        if len(saved) == len(self.taken):
            self.taken[:] = saved
        else:
            self.taken[:] = saved.mean()


class ActiveRowsGradient:
    """Asks a task for the gradients of a subset of the local workers.

    A gradient function such as `lambda x, workers, step: x - b` assumes that it gets the models of all workers. The first call
    with a subset reveals this, because the function fails or `watch` finds it out. From then on it gets all models.
    """

    def __init__(self, watch: GradientWatch) -> None:
        self._watch = watch
        self._needs_all_rows: bool | None = None  # None until it is known

    def evaluate(
        self,
        gradient: TaskGradient,
        x: Tensor,
        rows: Tensor,
        step: int | Tensor,
        models: Tensor,
        workers: Tensor,
        call: Callable[..., Any] = checked_gradient,
    ) -> Any:
        """Return the gradients (k, d) of the active workers, with their losses (k,) if the task returns losses.

        Args:
            x: the points (k, d) at which the gradients are taken.
            rows: the positions (k,) of the active workers among the local ones.
            models, workers: the models (m, d) and ids (m,) of all local workers.
            call: replaces `checked_gradient` once it is known which rows the function needs.
        """
        if len(rows) == len(workers) or self._needs_all_rows is False:
            return call(gradient, x, workers[rows], step)
        if self._needs_all_rows is None:
            active = workers[rows]
            reads = Reads(active)
            try:
                with reads:
                    result = checked_gradient(gradient, x, active, step)
            except RuntimeError, ValueError, IndexError, AssertionError:
                result = None  # an error with another cause is raised again by the call with all rows
            self._needs_all_rows = result is None or not self._watch.takes_any_rows(reads)
            if not self._needs_all_rows:
                return result
        if isinstance(step, Tensor):
            step = step[:1].repeat(len(workers)).index_put_((rows,), step)
        result = call(gradient, embed_rows(x, rows, models), workers, step)
        if not isinstance(result, tuple):
            return result[rows]
        losses = torch.as_tensor(result[1])
        if losses.ndim:
            losses = losses[rows]
        return result[0][rows], losses
