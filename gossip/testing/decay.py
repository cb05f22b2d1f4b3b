"""Measures the factor per round at which a linear recursion decays."""

import torch
from torch import Tensor

DELAYS = 4  # at least this many consecutive terms are stacked, because one worker's recursion may have this order
FLOOR = 1e-9  # modes below this size are left out: the terms begin near 1, and have rounding errors of 1e-16


def slowest_mode(terms: Tensor) -> float:
    """Return the largest |z_j| of a sequence (rounds, …) whose k-th term is Σ_j a_j z_j^k, or 0 if all terms vanish.

    A ratio of norms is off by some percent if modes oscillate, repeat or lie close together. The matrix pencil method is not:
    the sequence spans a space of vectors over time, and the z_j are the eigenvalues of the shift by one round in that space.

    >>> k = torch.arange(60, dtype=torch.float64)
    >>> round(slowest_mode((1 + k) * 0.9**k * k.cos() + 5 * 0.88**k), 4)
    0.9
    """
    delays = max(DELAYS, len(terms) // 4 // terms[0].numel())
    stacked = terms.reshape(len(terms), -1).unfold(0, delays, 1).flatten(1)
    vectors, singular_values, _ = torch.linalg.svd(stacked, full_matrices=False)
    basis = vectors[:, singular_values > FLOOR * max(1.0, float(singular_values[0]))]
    if not basis.shape[1]:
        return 0.0
    return float(torch.linalg.eigvals(torch.linalg.pinv(basis[:-1]) @ basis[1:]).abs().max())
