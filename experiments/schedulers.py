"""The learning-rate schedules of the papers, which step once per local step: warm-up, cosine, milestones and 1/t decay."""

import math
from collections.abc import Callable, Sequence
from typing import Any

from torch.optim import Optimizer
from torch.optim.lr_scheduler import CosineAnnealingLR, LambdaLR, LRScheduler

from experiments.data.lengths import round_up_steps
from gossip.state.optimizer import get_final_step


def cosine(optimizer: Optimizer, T_max: int, floor: float = 0.0) -> LRScheduler:
    """η_t = η (f + (1 − f) (1 + cos(π t / T)) / 2), from η down to the share f = `floor` of it (Loshchilov and Hutter 2017).

    >>> import torch
    >>> cosine(torch.optim.SGD([torch.zeros(1)], lr=2.0), T_max=100, floor=0.1).eta_min
    0.2
    """
    return CosineAnnealingLR(optimizer, T_max, eta_min=floor * optimizer.param_groups[0]["lr"])


def multistep(
    optimizer: Optimizer,
    steps: int,
    milestones: Sequence[float] = (0.5, 0.75),
    gamma: float = 0.1,
    unit: str = "epochs",
    per_epoch: Callable[[], float] | None = None,
) -> LRScheduler:
    """η_t = η γ^k after k milestones (He et al. 2016, arXiv 1512.03385).

    Args:
        steps: local steps of the whole run.
        milestones: shares of the run if all are below 1, else counts of `unit`.
        unit: "epochs" or "steps".
        per_epoch: returns the steps in an epoch; the trainer fills it in.

    >>> import torch
    >>> factor = multistep(torch.optim.SGD([torch.zeros(1)]), steps=8, gamma=0.5).lr_lambdas[0]
    >>> [factor(t) for t in range(8)]
    [1.0, 1.0, 1.0, 1.0, 0.5, 0.5, 0.25, 0.25]
    """
    if unit not in ("epochs", "steps") or not all(0 < value < math.inf for value in (*milestones, gamma)):
        raise ValueError(
            f"scheduler.milestones={list(milestones)}, gamma={gamma}, unit={unit}. The numbers are finite and above 0, and "
            "the unit is epochs or steps. Use [0.5,0.75], 0.1 and epochs."
        )
    if all(milestone < 1 for milestone in milestones):
        length = steps
    elif unit == "steps":
        length = 1
    elif per_epoch is None:
        raise ValueError(
            f"milestones={list(milestones)} are epochs of unknown length. Give per_epoch, or unit='steps'."
        )
    else:
        length = per_epoch()
    drops = [round_up_steps(milestone, length) for milestone in milestones]
    return LambdaLR(optimizer, lambda t: gamma ** sum(t >= drop for drop in drops))


def inverse_time(optimizer: Optimizer, offset: float = 100.0) -> LRScheduler:
    """η_t = η b / (t + b), b the `offset`: the decay for strongly convex losses (Koloskova et al. 2019, arXiv 1902.00340).

    >>> import torch
    >>> inverse_time(torch.optim.SGD([torch.zeros(1)]), offset=10).lr_lambdas[0](30)
    0.25
    """
    if not 0 < offset < math.inf:
        raise ValueError(f"scheduler.offset={offset} is not above 0. After so many steps η is halved. Give 100, say.")
    return LambdaLR(optimizer, lambda t: offset / (t + offset))


class Warmup(LRScheduler):
    """η_t = η₀ + (s_t − η₀) t / T for t < T, then s_t, the rate of another scheduler (Goyal et al. 2017, arXiv 1706.02677).

    Args:
        steps: T.
        start: η₀; by default s_t / (T + 1).
        scheduler: makes the other scheduler; None for a constant rate.
        delay: the other scheduler starts after the warm-up.

    >>> import torch
    >>> warmup = Warmup(torch.optim.SGD([torch.zeros(1)], lr=3.0), steps=2, start=1.0)
    >>> [warmup.step() or warmup.get_last_lr() for _ in range(3)]
    [[2.0], [3.0], [3.0]]
    """

    def __init__(
        self,
        optimizer: Optimizer,
        steps: int,
        start: float | None = None,
        scheduler: Callable[[Optimizer], Any] | None = None,
        delay: bool = False,
    ) -> None:
        self.steps, self.start, self.delay = steps, start, delay
        self.inner = None if scheduler is None else scheduler(optimizer)
        self.rates = [group["lr"] for group in optimizer.param_groups]  # s_t
        super().__init__(optimizer)

    def step(self, epoch: int | None = None) -> None:
        """Set the rate of the next local step."""
        self.last_epoch += 1
        groups, t = self.optimizer.param_groups, self.last_epoch
        if self.inner is not None and t > self.steps * self.delay:
            for group, rate in zip(groups, self.rates):  # torch's schedulers compute each rate from the last
                group["lr"] = rate
            self.inner.step()
            self.rates = [group["lr"] for group in groups]
        for group, rate in zip(groups, self.rates):
            start = rate / (self.steps + 1) if self.start is None else self.start
            group["lr"] = start + (rate - start) * t / self.steps if t < self.steps else rate

    @property
    def final_step(self) -> float:
        """The step at which the other scheduler has its final rate; infinite if it has no end."""
        return max(self.steps, self.steps * self.delay + get_final_step(self.inner))

    def get_last_lr(self) -> list[Any]:
        """The rate of each group in the next step."""
        return [group["lr"] for group in self.optimizer.param_groups]

    def state_dict(self) -> dict[str, Any]:
        """The state of both schedulers, as plain data."""
        return super().state_dict() | {"inner": None if self.inner is None else self.inner.state_dict()}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Go on from a `state_dict`."""
        if self.inner is not None:
            self.inner.load_state_dict(state_dict["inner"])
        super().load_state_dict(state_dict | {"inner": self.inner})
