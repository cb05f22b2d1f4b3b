"""`reweight`: the factor of a local step that gives the data of slow and fast workers the same weight."""

from torch import Tensor

LIMIT = 8.0  # a larger step would make the slow worker unstable


def compute_step_scale(own: int, mean: float, limit: float = LIMIT) -> float:
    """mean steps / own steps, within [1/limit, limit]; 1 before the worker's first step.

    >>> from gossip.clocks.reweighting import compute_step_scale
    >>> compute_step_scale(10, 25.0), compute_step_scale(1, 100.0), compute_step_scale(0, 3.0)
    (2.5, 8.0, 1.0)
    """
    if not own:
        return 1.0
    return min(limit, max(1 / limit, mean / own))


def scale_step_(x: Tensor, before: Tensor, scale: float | Tensor) -> None:
    """x ← before + scale · (x − before), in place: rows (k, d) move so many times as far as their last step took them."""
    x.sub_(before).mul_(scale).add_(before)
