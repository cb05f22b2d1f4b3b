"""The stability limit of a consensus step that has momentum."""

import math
from typing import cast

import torch

from graphs import Schedule, extremes
from graphs.properties import entries

LARGEST = 128  # A periodic schedule is analysed only up to this number of workers.


def largest_pull(schedule: Schedule, pull: float, alpha: float, nesterov: bool = False, every: int = 1) -> float:
    """Return the largest consensus step size c for which gossip with momentum converges, or ∞ if it is unknown.

    The update is m ← α m + c (φ − W φ), φ ← φ − m. The result is exact for a fixed symmetric W and for random pairs. On a
    periodic schedule, the limit is searched for only if `pull` is unstable, and is then accurate to 10 %.

    Args:
        schedule: the mixing matrix of each round.
        pull: the requested c.
        alpha: the momentum α.
        nesterov: whether the step is φ ← φ − c (φ − W φ) − α m instead.
        every: the stride between the rounds of the schedule that are used.

    >>> import graphs
    >>> for mixing in (graphs.ring(8), graphs.matchings(graphs.complete(8)), graphs.one_peer_exponential(8)):
    ...     print(round(largest_pull(graphs.as_schedule(mixing), 0.7, 0.9), 2))
    2.85
    0.38
    0.07
    """
    lookahead = alpha if nesterov else 0.0
    if schedule.static and schedule.symmetric:
        return 2 * (1 + alpha) / (1 + 2 * lookahead) / (1 - extremes(schedule(0)).last)
    if schedule.period is None:
        targets, sources, weights = entries(schedule(0))
        is_pairwise = bool((weights[targets != sources] == 0.5).all())
        return 2 * (1 - alpha**2) if is_pairwise and not nesterov else math.inf
    if schedule.n > LARGEST or _reaches_consensus(schedule, pull, alpha, nesterov, every):
        return math.inf
    weaker = (pull * 0.9**k for k in range(1, 50))
    return next((c for c in weaker if _reaches_consensus(schedule, c, alpha, nesterov, every)), 0.0)


def _reaches_consensus(schedule: Schedule, c: float, alpha: float, nesterov: bool, every: int) -> bool:
    """Return whether disagreement shrinks over one period, which holds if the linear map of (φ, m) has spectral radius < 1."""
    eye = torch.eye(schedule.n, dtype=torch.float64)
    centre = eye - 1 / schedule.n
    zeros = torch.zeros_like(eye)
    product = torch.block_diag(centre, centre)
    for k in range(cast("int", schedule.period)):
        pulled = torch.cat((c * (eye - schedule(k * every).to_dense()), zeros), 1)
        m = pulled + torch.cat((zeros, alpha * eye), 1)
        step = pulled + alpha * m if nesterov else m
        product = torch.cat((torch.cat((eye, zeros), 1) - step, m)) @ product
    return float(torch.linalg.eigvals(product).abs().max()) < 1
