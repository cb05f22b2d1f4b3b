"""The option `reweight`, which scales local steps so that the data of slow and fast workers get the same weight."""

from torch import Tensor

LIMIT = 8.0  # a larger step would make the slow worker unstable


def compute_step_scale(own: int, mean: float, limit: float = LIMIT) -> float:
    """Return the mean step count over this worker's step count `own`, clamped to [1/limit, limit], or 1 before its first step.

    >>> from gossip.clocks.reweighting import compute_step_scale
    >>> compute_step_scale(10, 25.0), compute_step_scale(1, 100.0), compute_step_scale(0, 3.0)
    (2.5, 8.0, 1.0)
    """
    if not own:
        return 1.0
    return min(limit, max(1 / limit, mean / own))


def scale_step_(x: Tensor, before: Tensor, scale: float | Tensor) -> None:
    """Multiply the step from `before` to x (k, d) by `scale`, in place: x ← before + scale · (x − before)."""
    x.sub_(before).mul_(scale).add_(before)
