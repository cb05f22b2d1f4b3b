"""Schedules made from schedules: communicate only every few rounds, lose random messages, permute workers."""

import math
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor

from graphs.analysis.predict import disagreement
from graphs.mixing.schedules import Schedule, as_schedule
from graphs.numbers import number, whole
from graphs.properties import entries, matrix
from graphs.streams import stream, stream_of_round

__all__ = ["drop", "every", "shuffled"]


def every(rounds: int, schedule: Any) -> Schedule:
    """Periodic gossip: workers mix once every `rounds` rounds. They mix in the last of them, and W = I in the others.

    >>> from graphs import contraction, one_peer_exponential
    >>> s = every(4, one_peer_exponential(8))
    >>> s.period, s.exact_after, s(0).to_dense().equal(torch.eye(8, dtype=torch.float64))
    (12, 12, True)
    """
    tau, inner = whole("rounds", rounds, 1), as_schedule(schedule)
    period = None if inner.period is None else tau * inner.period
    make = partial(_every_round, tau, inner, _identity(inner.n))
    return Schedule(inner.n, make, period, tau * inner.horizon, inner.moment, tau * inner.sweep)


def _identity(n: int) -> Tensor:
    i = torch.arange(n)
    return matrix(i, i, torch.ones(n), n)


def _every_round(tau: int, inner: Schedule, identity: Tensor, k: int) -> Tensor:
    return inner(k // tau) if k % tau == tau - 1 else identity


def shuffled(schedule: Any, seed: int = 0) -> Schedule:
    """The same schedule, with the workers permuted at random after every period.

    W(k) becomes P W(k) Pᵀ with a permutation P that is drawn anew for every period; what averages exactly after a period still
    does. With `one_peer_exponential` (dissemination) or `p_peer_hypercube` it is GossipGraD's choice of partners, which draws n
    permutations beforehand. Source: Daily et al. 2018, arXiv 1803.05880.

    >>> from graphs import one_peer_exponential
    >>> s = shuffled(one_peer_exponential(8))
    >>> s.product(3).unique().tolist(), s.doubly_stochastic, bool((s(0).to_dense() == s(3).to_dense()).all())
    ([0.125], True, False)
    """
    inner = as_schedule(schedule)
    sweep = inner.period or inner.sweep
    stream(seed)  # refuses an invalid seed
    make, moment = partial(_shuffled_round, inner, sweep, seed), partial(_shuffled_moment, inner, sweep)
    return Schedule(inner.n, make, None, max(inner.horizon, 4 * sweep), moment if inner.period else None, sweep)


def _shuffled_round(inner: Schedule, sweep: int, seed: int, k: int) -> Tensor:
    rows, columns, values = entries(inner(k))
    repetition = k // sweep
    place = torch.from_numpy(stream_of_round(seed, repetition, 2).permutation(inner.n))
    return matrix(place[rows], place[columns], values, inner.n)


def _shuffled_moment(inner: Schedule, sweep: int) -> Tensor:
    # the mean over all permutations has one entry on the diagonal and one beside it, and the disagreement of a constant is 0
    share = disagreement(inner.product(sweep)).trace() / max(1, inner.n - 1)
    return share * (torch.eye(inner.n, dtype=torch.float64) - 1 / inner.n)


def drop(p: float, schedule: Any, seed: int = 0, sender: bool = False) -> Schedule:
    """Each message is lost independently with probability p. Its weight stays with the receiver (or the sender).

    If W is symmetric, a link fails in both directions together, and W stays doubly stochastic. Otherwise the receiver uses its
    own model in place of a lost message, so that rows still sum to one, but columns do not. With `sender`, or if only the columns
    of W sum to one, the sender keeps the lost weight instead, as push-sum needs. The schedule's properties are computed from the
    resulting matrices.

    >>> from graphs import metropolis, ring
    >>> s = drop(0.1, metropolis(ring(8)), seed=0)
    >>> s.doubly_stochastic, s.symmetric, s.contractive, s.static
    (True, True, True, False)
    """
    if not 0 <= number("p", p) < 1:
        raise ValueError(f"p is {p!r}. The probability of a loss must lie in [0, 1). Choose 0.1, say.")
    inner = as_schedule(schedule)
    if not p or inner.n == 1:
        return inner
    moment = partial(_drop_moment, p, inner, sender) if inner.period else None
    make, sweep = partial(_drop_round, p, inner, seed, sender), inner.period or inner.sweep
    # so many rounds that a loss is seen
    horizon = max(inner.horizon, min(1024, math.ceil(5 / (p * max(1, len(entries(inner(0))[0]) - inner.n)))))
    return Schedule(inner.n, make, None, horizon, moment, sweep)


def _drop_round(p: float, inner: Schedule, seed: int, sender: bool, k: int) -> Tensor:
    rows, columns, values = entries(inner(k))
    i, j = rows.numpy(), columns.numpy()
    first, second = (np.minimum(i, j), np.maximum(i, j)) if inner.symmetric else (i, j)
    links, link = np.unique(first * inner.n + second, return_inverse=True)
    keeper = i if inner.row_stochastic and not sender else j
    # 1: other numbers than a random schedule with this seed
    lost = (stream_of_round(seed, k, 1).random_sample(len(links)) < p)[link]  # the diagonal stays where it is
    rows, columns = (torch.from_numpy(np.where(lost, keeper, end)) for end in (i, j))
    return matrix(rows, columns, values, inner.n)


def _drop_moment(p: float, inner: Schedule, sender: bool) -> Tensor:
    """E[Wᵀ(I − J)W] of the product W over a period: M ← E[W(k)ᵀ M W(k)], from the last round to the first."""
    M = torch.eye(inner.n, dtype=torch.float64) - 1 / inner.n
    receiver = inner.row_stochastic and not sender
    for k in reversed(range(inner.period or 1)):
        W = inner(k).to_dense()
        sent = W - torch.diag(W.diagonal())
        mean = W - p * sent + torch.diag(p * sent.sum(1 if receiver else 0))
        # a link from j to i that works changes W by a matrix F of rank one, and M varies by p (1 − p) Fᵀ M F
        m = M.diagonal()
        if inner.symmetric:
            A = sent**2 * (m[:, None] + m - 2 * M)
            spread = torch.diag(A.sum(1)) - A
        elif receiver:
            A = sent**2 * m[:, None]
            spread = torch.diag(A.sum(0) + A.sum(1)) - A - A.T
        else:
            spread = torch.diag((sent**2 * (m[:, None] + m - 2 * M)).sum(0))
        M = mean.T @ M @ mean + p * (1 - p) * spread
    return M
