"""Closed forms for decentralized SGD on quadratics: rates, biases, noise floors, step-size limits, CHOCO's γ.

The problem is f_i(x) = (h/2)‖x − b_i‖² with a symmetric doubly stochastic W, where every eigenmode of W decouples.
`order` selects the update of one round:

- "atc" (adapt then combine): x ← W(x − ηg), the usual one.
- "awc" (adapt while combining): x ← Wx − ηg, which mixes while it computes.
- "cta" (combine then adapt): x ← Wx − ηg(Wx), the sequence of "atc" shifted by half a round.
"""

import math
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from graphs.analysis.spectral import dense_symmetric, extremes, spectrum
from graphs.properties import Incompatible, checked, csr, offence

__all__ = [
    "Noise",
    "choco_gamma",
    "isotropic_rate",
    "quadratic_fixed_point",
    "quadratic_noise",
    "quadratic_rate",
    "stability_limit",
]


class Noise(NamedTuple):
    """The stationary variance per coordinate of a worker's model (as a mean over workers), and of the averaged model."""

    worker: float
    mean: float


def _checked_spectrum(W: Any, order: str) -> Tensor:
    """Check that the closed forms apply to W and `order`, and return the eigenvalues of W."""
    W = checked(W)
    problem = offence(W, "symmetric") or offence(W, "doubly_stochastic")
    if problem:
        raise Incompatible(f"{problem}. The closed forms need a symmetric doubly stochastic W. Use graphs.metropolis.")
    if order not in ("atc", "awc", "cta"):
        raise ValueError(f"order must be 'atc', 'awc' or 'cta', got {order!r}.")
    return spectrum(W)


def quadratic_rate(W: Any, eta: float, h: float = 1.0, order: str = "atc") -> float:
    """Return the linear convergence rate of D-PSGD on quadratics. D-PSGD converges only if the rate is below 1.

    The rate is max_k |λ_k(1 − ηh)| for atc and cta, and max_k |λ_k − ηh| for awc.

    >>> from graphs import metropolis, ring
    >>> round(quadratic_rate(metropolis(ring(16)), 0.1), 6), round(quadratic_rate(metropolis(ring(16)), 2 / 3, order="awc"), 6)
    (0.9, 1.0)
    """
    values = _checked_spectrum(W, order)
    rates = (values - eta * h).abs() if order == "awc" else (values * (1 - eta * h)).abs()
    return float(rates.max())


def quadratic_fixed_point(W: Any, b: Any, eta: float, h: float = 1.0, order: str = "atc") -> Tensor:
    """Return the models to which D-PSGD converges on quadratics, with full gradients and a constant step size.

    Their average is the optimum b̄, but each worker has a bias.

    On the eigenvector v_k of W, ⟨x, v_k⟩ is ⟨b, v_k⟩ times ηh/(1 − λ_k + ηh) for awc, ηh/(1 − λ_k(1 − ηh)) for cta, and
    λ_k ηh/(1 − λ_k(1 − ηh)) for atc.

    Args:
        W: (n, n) symmetric doubly stochastic.
        b: (n,) or (n, d), the workers' optima.
        eta, h: the step size and the curvature. Raises `ValueError` if D-PSGD does not converge with them.

    >>> from graphs import metropolis, ring
    >>> x = quadratic_fixed_point(metropolis(ring(4)), torch.tensor([1.0, 0, 0, 0]), eta=0.1)
    >>> round(float(x.mean()), 6), round(float(x[0]), 6)
    (0.25, 0.267399)
    """
    n = len(_checked_spectrum(W, order))
    b = torch.as_tensor(b, dtype=torch.float64)
    if b.shape[:1] != (n,):
        raise ValueError(f"b must have one optimum per worker, shape ({n},) or ({n}, d), got {tuple(b.shape)}.")
    rate = quadratic_rate(W, eta, h, order)
    if not rate < 1:
        raise ValueError(
            f"D-PSGD does not converge with eta={eta!r} and h={h!r}: its rate is {rate:.3g}, not below 1. Choose eta between "
            "0 and graphs.stability_limit(W, order, h)."
        )
    values, vectors = np.linalg.eigh(dense_symmetric(checked(W)))
    lam = torch.from_numpy(values)
    eta_h = eta * h
    gain = {
        "awc": eta_h / (1 - lam + eta_h),
        "atc": eta_h * lam / (1 - lam * (1 - eta_h)),
        "cta": eta_h / (1 - lam * (1 - eta_h)),
    }[order]
    V = torch.from_numpy(vectors)
    return (V @ (gain[:, None] * (V.T @ b.reshape(n, -1)))).reshape(b.shape)


def quadratic_noise(W: Any, eta: float, h: float = 1.0, s: float = 1.0, order: str = "atc") -> Noise:
    """Return the stationary variances (the noise floor) of D-PSGD on quadratics with noisy gradients.

    The noise has variance s² per coordinate, and is independent over workers and rounds.

    A worker's variance is (ηs)² mean_k λ_k²/(1 − λ_k²(1 − ηh)²) for atc, the same without the λ_k² in the numerator for cta, and
    (ηs)² mean_k 1/(1 − (λ_k − ηh)²) for awc. That of the averaged model is (ηs)²/n / (1 − (1 − ηh)²). Both are infinite if the
    step size is unstable.

    >>> from graphs import metropolis, ring
    >>> noise = quadratic_noise(metropolis(ring(16)), eta=0.1)
    >>> round(noise.worker, 6), round(noise.mean, 6)
    (0.010131, 0.003289)
    """
    lam = _checked_spectrum(W, order)
    eta_h = eta * h
    if quadratic_rate(W, eta, h, order) >= 1:
        return Noise(math.inf, math.inf)
    variance = {
        "atc": lam**2 / (1 - lam**2 * (1 - eta_h) ** 2),
        "cta": 1 / (1 - lam**2 * (1 - eta_h) ** 2),
        "awc": 1 / (1 - (lam - eta_h) ** 2),
    }[order]
    scale = (eta * s) ** 2
    return Noise(scale * float(variance.mean()), scale / len(lam) / (1 - (1 - eta_h) ** 2))


def stability_limit(W: Any, method: str, h: float = 1.0) -> float:
    """Return the step size below which `method` is stable on quadratics of curvature `h`, or 0 if even small steps diverge.

    | method | limit on ηh |
    |---|---|
    | atc, cta, exact_diffusion | 2 |
    | awc | 1 + λₙ |
    | d2 | 2 if λₙ > −1/3, else 0: a small step diverges (or stalls, at −1/3) |
    | extra | (5 + 3λₙ)/4 |
    | tracking_diging | (1 + λₙ)²/2 |
    | tracking_atc | min over λ of (1 + λ)²/(2λ²) |
    | tracking_mixed | min over λ > 0 of (1 + λ)²/(2λ), over λ < 0 of (1 − λ²)/|λ| |

    Args:
        W: symmetric doubly stochastic.
        method: a row of the table.
        h: the largest curvature.

    >>> from graphs import metropolis, ring
    >>> W = metropolis(ring(16))
    >>> [round(stability_limit(W, m), 4) for m in ("atc", "awc", "d2", "extra", "tracking_diging", "tracking_atc")]
    [2.0, 0.6667, 0.0, 1.0, 0.2222, 2.0]
    """
    lambda_n = extremes(W).last if len(checked(W)) > 1 else 1.0
    problem = offence(checked(W), "doubly_stochastic")
    if problem:
        raise Incompatible(f"{problem}. The limits hold for a symmetric doubly stochastic W. Use graphs.metropolis.")
    limits = {
        "atc": 2.0,
        "cta": 2.0,
        "exact_diffusion": 2.0,
        "awc": 1 + lambda_n,
        "d2": 2.0 if lambda_n > -1 / 3 + 1e-9 else 0.0,
        "extra": (5 + 3 * lambda_n) / 4,
        "tracking_diging": (1 + lambda_n) ** 2 / 2,
        "tracking_atc": min(2.0, (1 + lambda_n) ** 2 / (2 * lambda_n**2) if lambda_n < 0 else 2.0),
        "tracking_mixed": min(2.0, (1 - lambda_n**2) / -lambda_n if lambda_n < 0 else 2.0),
    }
    if not h > 0:
        raise ValueError(f"The curvature h must be positive, got {h!r}.")
    if method not in limits:
        raise ValueError(f"method must be one of {', '.join(limits)}, got {method!r}.")
    return limits[method] / h


def isotropic_rate(W: Any, eta: float, zeta: float) -> float:
    """Return the convergence rate r of D-SGD on random isotropic quadratics: each step multiplies E‖x‖² by 1 − r.

    The noise level ζ is defined by E‖Hx‖² = ζ E‖x‖². The result is the largest r with r = 1 − (1−η)² − (ζ−1)η²/n_W(γ) at γ =
    (1−η)²/(1−r), or 0 if D-SGD diverges. Source: Vogels et al. 2022, arXiv 2206.03093.

    The rate is exact only if all workers are alike, as on a ring, a torus or another vertex-transitive graph. On an irregular
    graph it is an approximation that is too large, and may be positive although D-SGD diverges.

    >>> from graphs import metropolis, ring
    >>> round(isotropic_rate(metropolis(ring(32)), eta=0.0565, zeta=100), 4)
    0.0797
    """
    if not (eta > 0 and zeta >= 1):
        raise ValueError(
            f"eta must be positive and zeta (E‖Hx‖²/E‖x‖²) must be at least 1, got eta={eta!r} and zeta={zeta!r}."
        )
    if eta >= 2:
        return 0.0
    values = _checked_spectrum(W, "atc") ** 2
    decay = (1 - eta) ** 2

    def excess(r: float) -> float:
        gamma = decay / (1 - r)
        # [1/(1−γ)] / n_W(γ), finite at γ = 1 only for the disagreeing modes
        variance = float((values / (1 - gamma * values)).mean()) * (1 - gamma)
        return 1 - decay - (zeta - 1) * eta**2 * variance - r

    low, high = 0.0, 1 - decay - 1e-12  # γ < 1
    if excess(low) < 0:
        return 0.0
    for _ in range(200):
        middle = (low + high) / 2
        if excess(middle) > 0:
            low = middle
        else:
            high = middle
    return low


def choco_gamma(W: Any, delta: float, biased: bool = False) -> float:
    """Return a nearly optimal consensus step size γ for CHOCO with a compressor that satisfies E‖C(x) − x‖² ≤ (1 − δ)‖x‖².

    It gives the fastest mean-square rate of CHOCO-Gossip if every worker sends each coordinate with probability δ, by the
    exact recursion of the second moments of W's modes. A slightly larger step diverges: rand-1 % on a ring of 25 workers
    does from 0.016 on, also in simulation. The step of the proof (arXiv 1902.00340) is 10³ to 10⁵ times smaller.

    That recursion treats all workers alike. On an irregular graph, the compression error of the worker with the smallest self
    weight grows first, so γ is at most δ / (1 − min W_ii). This limit is checked numerically, and not proved.

    Args:
        W: (n, n) symmetric doubly stochastic.
        delta: the compressor's contraction δ, in (0, 1]. For rand-k it is k/d.
        biased: use True for top-k and sign, with δ measured on a typical vector (top-1 % of a Gaussian one: 0.09). Vectors
            under error feedback are flatter and their δ is smaller, so γ is multiplied by 0.4.

    >>> from graphs import metropolis, ring
    >>> W = metropolis(ring(25))
    >>> round(choco_gamma(W, 0.01), 3), round(choco_gamma(W, 0.0894, biased=True), 3), choco_gamma(W, 1.0)
    (0.014, 0.051, 1.0)
    """
    if not 0 < delta <= 1:
        raise ValueError(f"delta must lie in (0, 1], got {delta!r}. For rand-k it is k/d.")
    mu = 1 - _checked_spectrum(W, "atc").numpy()
    mu[0] = 0.0
    if len(mu) == 1:
        return 1.0
    if mu[1] < 1e-12:
        raise Incompatible(
            "λ₂ of W is 1, so workers never agree, whatever γ is. Add edges until the graph is connected."
        )
    grid = np.geomspace(1e-2 * delta, min(1.5, 20 * delta), 30)
    rates = [_choco_rate(mu, delta, float(g)) for g in grid]
    best = int(np.argmin(rates))
    fine = np.linspace(grid[max(best - 1, 0)], grid[min(best + 1, len(grid) - 1)], 15)
    rates = [_choco_rate(mu, delta, float(g)) for g in fine]
    gamma = float(min(1.0, fine[int(np.argmin(rates))]))
    if delta < 1:
        gamma = min(gamma, delta / (1 - float(csr(checked(W)).diagonal().min())))
    if biased and delta < 1:
        gamma *= 0.4
    return gamma


def _choco_rate(mu: np.ndarray, delta: float, gamma: float) -> float:
    """Return CHOCO-Gossip's mean-square rate if each coordinate is sent with probability `delta`.

    It is the growth factor per round of the second moments of x and e = x − x̂.
    """
    groups, multiplicity = _group_eigenvalues(mu)
    m = len(groups)
    g = gamma * groups
    drop_mean = 1 - delta
    drop_variance = delta * (1 - delta)
    # a = (1 − b)e; x' = (1 − g)x + g a; e' = (1 + g)a − g x, with E a = drop_mean·e and a variance spread over the modes
    block = np.zeros((3, 3, m))
    block[0] = (1 - g) ** 2, 2 * g * (1 - g) * drop_mean, g * g * drop_mean**2
    block[1] = -g * (1 - g), ((1 - g) * (1 + g) - g * g) * drop_mean, g * (1 + g) * drop_mean**2
    block[2] = g * g, -2 * g * (1 + g) * drop_mean, (1 + g) ** 2 * drop_mean**2
    block[:2, :, groups == 0] = 0  # gossip does not change the mean of x
    M = np.einsum("abk,kl->akbl", block, np.eye(m))
    M[:, :, 2, :] += (
        np.stack([g * g, g * (1 + g), (1 + g) ** 2])[:, :, None] * drop_variance * multiplicity / multiplicity.sum()
    )
    return float(np.abs(np.linalg.eigvals(M.reshape(3 * m, 3 * m))).max())


def _group_eigenvalues(mu: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return the distinct eigenvalues and their multiplicities. If there are more than 40, nearby ones are merged."""
    values, counts = np.unique(np.round(mu, 9), return_counts=True)
    if len(values) > 40:
        # the mode of the mean and both ends stay exact, the rest is binned
        edges = np.linspace(values[1], values[-1], 39)[1:-1]
        bins = np.concatenate([[0], 1 + np.digitize(values[1:], edges)])
        total = np.bincount(bins, counts)
        values = np.bincount(bins, counts * values)[total > 0] / total[total > 0]
        counts = total[total > 0]
        values[1] = np.sort(mu)[1]
        values[-1] = mu.max()
    return values, counts
