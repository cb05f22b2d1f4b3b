"""The default strength of corrected CHOCO's two extra terms, from the mean-square stability of gossip without gradients."""

import math
from typing import Any

import torch
from torch import Tensor

from gossip import rng
from gossip.compress.compressor import compress, lossless
from gossip.compress.surrogate import surrogate_of
from graphs import Schedule, extremes

SHARE = 4.0  # the default `share`, as a multiple of the default `correction`
STRONGEST = 0.05  # the largest default `correction`
MARGIN = 4.0  # the stability limit divided by the default; a margin for the gradients, which the analysis leaves out
DENSE = 512  # Up to this many workers, all eigenvalues are used. Above it, only the smallest is.


def noise_gain(eigenvalues: Tensor, gamma: float, delta: float, correction: float, share: float, beta: float) -> float:
    """Return the factor G by which gossip feeds back the variance of compression errors. It is mean-square stable if G < 1.

    The compressor is taken to be C(v) = δ v + w, with uncorrelated w of variance δ (1 − δ) v², which is exact for random-k. An
    eigenvalue λ of W then gives the linear system

    .. math::
        y = x + e + p, \\quad v = y − \\hat x, \\quad \\hat x ← \\hat x + δ v + w, \\quad u = −γ (1 − λ) \\hat x, \\quad
        x ← y + u, \\quad e ← e + κ u, \\quad p ← β (p + s u)

    and G is δ (1 − δ) times the variance of v for w of variance 1, in the mean over the eigenvalues. It is infinite if one of
    the systems is unstable. Without compression that is the case unless γ (1 − λ_n) (1 + κ / 2 + β s / (1 + β)) < 2.

    >>> import graphs
    >>> cube = torch.linalg.eigvalsh(graphs.metropolis(graphs.hypercube(4)).to_dense())
    >>> [round(noise_gain(cube, 1.0, delta, 0.05, 0.2, 0.9), 2) for delta in (0.963, 2 / math.pi)]  # 3 bits; signs
    [0.22, 1.23]
    """
    pulls = gamma * (1 - eigenvalues.double().cpu())
    moving = pulls[pulls > 1e-9][:, None]
    x, hat, e, p, w = torch.eye(5, dtype=torch.float64, device="cpu")  # each quantity is a row of its coefficients
    y = x + e + p
    v = y - hat
    new_hat = hat + delta * v + w
    u = -moving * new_hat
    rows = y + u, new_hat, (e + correction * u) * (correction > 0), beta * (p + share * u)
    step, noise = torch.stack(torch.broadcast_tensors(*rows), 1).split((4, 1), 2)
    if len(moving) and torch.linalg.eigvals(step).abs().max() >= 1:
        return math.inf
    kronecker = torch.einsum("nij,nkl->nikjl", step, step).reshape(-1, 16, 16)
    covariance = torch.linalg.solve(
        torch.eye(16).to(kronecker) - kronecker, (noise @ noise.mT).reshape(-1, 16, 1)
    ).view(-1, 4, 4)
    variance = float((v[:4] @ covariance @ v[:4]).sum()) + (len(pulls) - len(moving)) / (delta * (2 - delta))
    return delta * (1 - delta) * variance / len(pulls)


def default_correction(schedule: Schedule, compressor: Any, d: int, gamma: float, beta: float) -> float:
    """Return the default correction κ: a quarter of the largest that `noise_gain` finds stable (with s = 4 κ), or else 0.

    It is at most 0.05.

    >>> import gossip, graphs
    >>> ring, signs = graphs.as_schedule(graphs.ring(16)), gossip.Sign(bucket=256)
    >>> default_correction(ring, gossip.NearestRounding(bits=3), 1000, 1.0, 0.9), default_correction(ring, signs, 1000, 1.0, 0.9)
    (0.05, 0.0)
    """
    if schedule.n == 1 or not d:
        return 0.0
    W = schedule(0)
    delta = _typical_delta(compressor, d)
    eigenvalues = torch.linalg.eigvalsh(W.to_dense()) if schedule.n <= DENSE else torch.tensor([extremes(W).last])
    if not delta > 0:
        return 0.0
    # The grid is coarse, so that workers on different processors find the same value.
    for k in range(16):
        correction = float(f"{STRONGEST * 0.8**k:.2g}")
        if noise_gain(eigenvalues, gamma, delta, MARGIN * correction, MARGIN * SHARE * correction, beta) < 1:
            return correction
    return 0.0


def _typical_delta(compressor: Any, d: int) -> float:
    """Measure the compressor's contraction factor δ on Laplace-distributed vectors, which have the heavy tails of real updates.

    The result is at most the fraction of elements that are nonzero in a message.
    """
    if lossless(compressor):
        return 1.0
    trial = surrogate_of(compressor, d)
    keys = rng.key(0, "correction", torch.arange(8, device="cpu"))
    a, b, c, e = rng.normal(keys, 4 * trial.size, torch.float32).chunk(4, 1)
    x = a * b + c * e
    sent = compress(trial.compressor, x, keys, None).dense()
    relative_error = float((sent - x).square().sum() / x.square().sum())
    density = float((sent != 0).float().mean())
    return min(1 - relative_error, density)
