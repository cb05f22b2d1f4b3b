"""The long-run rate of gossip with random mixing matrices, from the recursion of its second moments.

After t independent matrices, E‖x − x̄‖² = x₀ᵀ M_t x₀, where M₀ = I − 11ᵀ/n and M ← E[WᵀMW]. So the mean squared disagreement
shrinks by the largest eigenvalue of that linear map.
"""

import itertools
import logging
import math
from collections.abc import Callable
from functools import partial

import numpy as np
import torch

from graphs.analysis import solvers
from graphs.mixing.schedules import Schedule
from graphs.origin import is_defined_in

log = logging.getLogger(__name__)
MAX_WORKERS = 256  # the map acts on n² numbers
_ENOUGH_ROUNDS = 1000


class MomentMap(partial):
    """A `Schedule.moment` that also takes any symmetric M (n, n) in place of I − J, and then returns E[WᵀMW]."""


def _centre(M: np.ndarray) -> np.ndarray:
    M = (M + M.T) / 2
    means = M.mean(0)
    return M - means - means[:, None] + means.mean()


def mean_square_rate(step: Callable[[np.ndarray], np.ndarray], n: int) -> float:
    """Return the largest eigenvalue of the map `step`, M ↦ E[WᵀMW], on symmetric matrices (n, n) whose rows sum to zero."""
    from scipy.sparse.linalg import ArpackNoConvergence, eigs

    def apply(entries: np.ndarray) -> np.ndarray:
        return _centre(step(_centre(entries.reshape(n, n)))).ravel()

    start = _centre(np.eye(n)).ravel()
    image = apply(start)
    quotient = float(image @ start) / max(1, n - 1)
    if np.abs(image - quotient * start).max() < 1e-14:  # all directions shrink alike
        return quotient if quotient > 1e-14 else 0.0
    try:
        # The map preserves positive semidefiniteness, so its spectral radius is the eigenvalue with the largest real part.
        values, _ = eigs(solvers.operator(n * n, apply), k=1, which="LR", v0=image, tol=1e-9, maxiter=300)
    except ArpackNoConvergence as error:
        raise ValueError(
            f"The Arnoldi iteration for the consensus rate of {n} workers did not converge in 300 restarts. Use fewer workers."
        ) from error
    return max(0.0, float(values[0].real))


def long_run_contraction(schedule: Schedule) -> float | None:
    """Return the exact long-run factor of √E‖x − x̄‖² per round of a random schedule, or None if it cannot be computed.

    >>> import graphs
    >>> round(long_run_contraction(graphs.drop(0.5, graphs.ring(16))) ** 2, 4)
    0.95
    """
    moment = schedule.moment
    n = schedule.n
    if moment is None or n > MAX_WORKERS:
        return None
    if isinstance(moment, MomentMap):
        rate = mean_square_rate(lambda M: moment(torch.from_numpy(M)).numpy(), n)
    else:
        # If one sweep shrinks all directions alike, so do all later ones.
        M = _centre(moment().to_dense().numpy())
        rate = float(M.trace()) / max(1, n - 1)
        if np.abs(M - rate * _centre(np.eye(n))).max() > 1e-12:
            return None
    return rate ** (0.5 / schedule.sweep) if rate > 1e-24 else 0.0


class ActualRun:
    """Follows the product of the rounds that an estimate builds, as they may not be independent."""

    def __init__(self, schedule: Schedule) -> None:
        self._product = None if _has_independent_sweeps(schedule) else torch.from_numpy(_centre(np.eye(schedule.n)))
        self._log_scale = 0.0
        self._rounds = 0
        self._probe = torch.from_numpy(np.random.RandomState(0).standard_normal(schedule.n))
        self._fingerprints: list[int] = []

    def mix(self, W: torch.Tensor, rounds: int = 1) -> None:
        """Apply the matrix of the next `rounds` rounds."""
        if self._product is None:
            return
        product = W @ self._product
        product -= product.mean(0)
        norm = float(product.norm())
        self._product = product / norm if norm > 1e-13 else 0 * product  # an exact average
        self._log_scale += math.log(max(norm, 1e-13))
        self._rounds += rounds
        self._fingerprints.append(hash((W @ self._probe).numpy().tobytes()))

    def correct(self, estimate: float) -> float:
        """Return the factor per round of the product's largest eigenvalue if it is slower, or if the rounds repeat."""
        if self._product is None or not self._product.isfinite().all():
            return estimate
        radius = float(torch.linalg.eigvals(self._product).abs().max())
        actual = math.exp((self._log_scale + math.log(radius)) / self._rounds) if radius else 0.0
        seen = self._fingerprints
        if any(seen[period:] == seen[:-period] for period in range(1, len(seen) // 4 + 1)):
            return actual
        is_connected = abs(actual - 1) > 1e-12
        if 1 - actual < 0.8 * (1 - estimate) - 1e-9 and (self._rounds < _ENOUGH_ROUNDS or not is_connected):
            log.warning(
                "The gap of this schedule may be too large: its first %d rounds mix more slowly than independent ones would. "
                "Give the Schedule its period if the rounds repeat, or a longer horizon.",
                self._rounds,
            )
        return max(estimate, actual) if is_connected else estimate


def _has_independent_sweeps(schedule: Schedule) -> bool:
    """Return whether this library draws all that is random in the schedule."""
    make = schedule.make
    if not isinstance(make, partial) or not is_defined_in(make.func, "graphs", "gossip", "experiments"):
        return schedule.period is not None
    return all(_has_independent_sweeps(inner) for inner in make.args if isinstance(inner, Schedule))


def sample_contraction(schedule: Schedule) -> float:
    """Estimate the long-run factor of √E‖x − x̄‖² per round, from about 2,000 rounds.

    A single run shrinks faster than the mean square. So this follows the largest eigenvalue of the covariance C ← E[WCWᵀ], with
    the mean of four independent sweeps as the expectation. Above `MAX_WORKERS`, it does follow a single run.
    """
    if schedule.n > MAX_WORKERS:
        return _follow_one_run(schedule)
    matrices = map(schedule, itertools.count())
    run = ActualRun(schedule)

    def mix(C: torch.Tensor) -> np.ndarray:
        for W in itertools.islice(matrices, schedule.sweep):
            C = W @ (W @ C).T
            run.mix(W)
        return C.numpy()

    steps = max(4, 128 // schedule.sweep)
    C = _centre(np.eye(schedule.n))
    log_scale = 0.0
    log_eigenvalues = []
    for length in (steps, 3 * steps):  # the first quarter is burn-in
        for _ in range(length):
            C = _centre(np.mean([mix(torch.from_numpy(C)) for _ in range(4)], 0))
            trace = C.trace()
            if trace < 1e-13:
                return 0.0
            C /= trace
            log_scale += math.log(trace)
        log_eigenvalues.append(log_scale + math.log(np.linalg.eigvalsh(C)[-1]))
    rounds = 3 * steps * schedule.sweep
    return run.correct(math.exp((log_eigenvalues[1] - log_eigenvalues[0]) / rounds / 2))


def _follow_one_run(schedule: Schedule) -> float:
    """Return the factor of ‖x − x̄‖ per round in the second half of a run. A gap below about 10⁻³ comes out too large."""
    x = torch.from_numpy(np.random.RandomState(0).standard_normal((schedule.n, 16)))
    x -= x.mean(0)
    half = max(8, 1024 // schedule.sweep) * schedule.sweep
    logarithms = []
    for k in range(2 * half):
        x = schedule(k) @ (x / x.norm())
        x -= x.mean(0)
        if x.norm() < 1e-12:
            return 0.0
        logarithms.append(math.log(x.norm()))
    return math.exp(np.mean(logarithms[half:]))


def average_random_pair(probabilities: np.ndarray, M: np.ndarray) -> np.ndarray:
    """Return E[WᵀMW] if workers i and j average with the probability q_ij = q_ji, and nobody does otherwise.

    It is M − (LM + ML)/2 + Lap(q ∘ Δ)/4, where Lap(a) is the Laplacian with edge weights a, L = Lap(q), and
    Δ_ij = M_ii + M_jj − 2 M_ij.
    """
    drift = probabilities.sum(1)[:, None] * M - probabilities @ M
    variance = probabilities * (M.diagonal()[:, None] + M.diagonal() - 2 * M)
    return M - (drift + drift.T) / 2 + (np.diag(variance.sum(1)) - variance) / 4
