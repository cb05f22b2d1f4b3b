"""The spectrum of a mixing matrix, its second largest eigenvalue modulus (SLEM), and the spectral gap 1 − SLEM.

The method is chosen by the structure of W, and every answer is either exact or checked:
1. one worker, a disconnected graph or a periodic walk (found on the graph, not by an eigensolver): exact;
2. a translation-invariant W (ring, torus, exponential …): the characters of its group, see `graphs.analysis.cayley`;
3. a symmetric tridiagonal W (a path): LAPACK's bisection;
4. up to `DENSE` workers: LAPACK on the dense matrix, the symmetric solver when |W − Wᵀ| ≤ 1e-6;
5. beyond: Lanczos, or the inverse for long thin graphs, residual checked, see `graphs.analysis.solvers`; Arnoldi for directed
   ones. If they do not converge, a `ValueError` reports what is known.
All methods are deterministic.
"""

from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from graphs.analysis import cayley, solvers
from graphs.properties import (
    Incompatible,
    checked,
    closed_groups,
    csr,
    cycle_length,
    entries,
    offence,
    strongly_connected,
    without_drift,
    without_rounding,
)

__all__ = ["Extremes", "extremes", "gap", "slem", "spectral_gap", "spectrum"]

DENSE = 1500
RESIDUAL = 1e-8


def gap(W: Any) -> float:
    """Return the spectral gap of a mixing matrix. `graphs.gap` describes it, and takes graphs too."""
    W = without_drift(checked(W))
    n = W.shape[0]
    by_rows = stochastic(W)
    if n == 1:
        return 1.0
    has_negative_weights = offence(W, "nonnegative") is not None
    matrix = csr(W)
    if not has_negative_weights:
        walk = without_rounding(matrix)
        if not by_rows:
            walk = walk.T.tocsr()
        if unit_eigenvalues(walk) > 1:
            return 0.0
    shape = cayley.group(W)
    if shape is not None:
        return float(modulus_deficit(cayley.deficits(W, shape)[1:]).min())
    if offence(W, "symmetric") is None:
        # Gershgorin: 1 − λₙ is at most 2(1 − min W_ii), which often decides that λ₂ dominates
        floor = 2 * float(matrix.diagonal().min()) if not has_negative_weights else -np.inf
        second, last = extreme_deficits(W, matrix, both=False)
        if second <= floor:
            return second
        if np.isnan(last):
            last = extreme_deficits(W, matrix)[1]
        return float(modulus_deficit(np.array([second, last])).min())
    return 1 - _directed_slem(W, matrix, by_rows)


spectral_gap = gap


def slem(W: Any) -> float:
    """Return the SLEM of a mixing matrix. `graphs.slem` describes it, and takes graphs too."""
    return 1 - gap(W)


class Extremes(NamedTuple):
    """λ₂ and λₙ of a symmetric W, and which of them ("second" or "last") has the larger modulus and decides the speed."""

    second: float
    last: float
    dominant: str


def extremes(W: Any) -> Extremes:
    """Return the second largest and the smallest eigenvalue of W, with signs. Raises `Incompatible` unless W is symmetric.

    If "last" dominates, the walk nearly alternates between two sides. Larger self weights help, as in graphs.lazy(W).

    >>> from graphs import metropolis, path, hypercube
    >>> e = extremes(metropolis(hypercube(3)))
    >>> round(e.second, 6), round(e.last, 6), e.dominant
    (0.5, -0.5, 'second')
    """
    W = checked(W)
    problem = offence(W, "symmetric")
    if problem:
        raise Incompatible(
            f"{problem}. λ₂ and λₙ need a symmetric W. For other matrices, use graphs.slem, graphs.gap or graphs.spectrum."
        )
    W = without_drift(W)
    stochastic(W)
    if W.shape[0] == 1:
        return Extremes(0.0, 0.0, "second")
    matrix = csr(W)
    shape = cayley.group(W)
    if shape is not None:
        mu = cayley.deficits(W, shape)[1:].real
        low, high = float(mu.min()), float(mu.max())
    else:
        low, high = extreme_deficits(W, matrix)
        if offence(W, "nonnegative") is None and not strongly_connected(without_rounding(matrix)):
            low = 0.0
    return Extremes(1 - low, 1 - high, "second" if 1 - low >= high - 1 else "last")


def spectrum(W: Any) -> Tensor:
    """Return all eigenvalues of W in descending order: float64 if W is symmetric, otherwise complex128 ordered by modulus.

    If W has translation symmetry, the eigenvalues come from exact sums, for any n. Otherwise a dense solver computes them, which
    raises `ValueError` above 5,000 workers.

    >>> from graphs import metropolis, star
    >>> spectrum(metropolis(star(4))).round(decimals=6).abs().tolist()
    [1.0, 0.75, 0.75, 0.0]
    """
    W = checked(W)
    symmetric = offence(W, "symmetric") is None
    shape = cayley.group(W) if offence(W, "row_stochastic") is None else None
    if shape is not None:
        values = 1 - cayley.deficits(W, shape)
        values = values.real if symmetric else values.astype(np.complex128)
    elif W.shape[0] > 5000:
        raise ValueError(
            f"The full spectrum is computed only for up to 5000 workers, got {W.shape[0]}. Use graphs.slem or "
            "graphs.extremes, which compute the extreme eigenvalues for any n."
        )
    elif symmetric:
        values = np.linalg.eigvalsh(dense_symmetric(W))
    else:
        values = np.linalg.eigvals(W.to_dense().numpy()) + 0j
    order = np.argsort(-values if symmetric else -np.abs(values), kind="stable")
    return torch.from_numpy(np.ascontiguousarray(values[order]))


def stochastic(W: Tensor) -> bool:
    """Return True if the rows of W sum to one, and False if only its columns do. Raises `Incompatible` if neither do."""
    row_violation = offence(W, "row_stochastic")
    column_violation = offence(W, "column_stochastic")
    if row_violation and column_violation:
        raise Incompatible(
            f"{row_violation}, and {column_violation}. The spectral gap is defined only if the rows or the columns sum to "
            "one. Use graphs.metropolis, graphs.uniform or graphs.push, or normalise the rows. For an adjacency matrix, pass "
            "graphs.from_adjacency(A)."
        )
    return row_violation is None


def unit_eigenvalues(walk: Any) -> int:
    """Count the eigenvalues of modulus one of a nonnegative row-stochastic matrix, from its graph alone.

    The result is the number of closed groups if there are several, and otherwise the period of the random walk.
    """
    groups = closed_groups(walk)
    if len(groups) > 1:
        return len(groups)
    [closed] = groups
    if (walk.diagonal()[closed] != 0).any():
        return 1
    return cycle_length(walk if len(closed) == walk.shape[0] else walk[closed][:, closed])


def modulus_deficit(mu: np.ndarray) -> np.ndarray:
    """Return 1 − |λ| for μ = 1 − λ, avoiding floating-point cancellation."""
    if not np.iscomplexobj(mu):
        return np.where(mu <= 1, mu, 2 - mu)
    modulus = np.abs(1 - mu)
    return (2 * mu.real - mu.real**2 - mu.imag**2) / (1 + modulus)


def extreme_deficits(W: Tensor, matrix: Any, both: bool = True) -> tuple[float, float]:
    """Return 1 − λ₂ and 1 − λₙ of a symmetric W without translation symmetry. The latter may be NaN unless `both` is True."""
    n = W.shape[0]
    rows, columns, _ = entries(W)
    if n > 3 and bool(((rows - columns).abs() <= 1).all()) and matrix.diagonal(1).min() >= 0:
        from scipy import linalg

        eigh: Any = linalg.eigh_tridiagonal

        # the eigenvalues of I − W, because bisection finds small ones to an absolute 1e-16
        diagonal = 1 - matrix.diagonal()
        off_diagonal = -(matrix.diagonal(1) + matrix.diagonal(-1)) / 2

        def eigenvalue(index: int) -> float:
            return float(eigh(diagonal, off_diagonal, eigvals_only=True, select="i", select_range=(index, index))[0])

        if both:
            return eigenvalue(1), eigenvalue(n - 1)
        return eigenvalue(1), float("nan")
    if n <= DENSE:
        mu = 1 - np.linalg.eigvalsh(dense_symmetric(W))
        # Drop the constant vector's eigenvalue. With negative weights, it need not be the largest.
        mu = np.delete(mu, np.abs(mu).argmin())
        return float(mu[-1]), float(mu[0])
    return solvers.extreme_deficits(matrix, both)


def dense_symmetric(W: Tensor) -> np.ndarray:
    """Return (W + Wᵀ)/2 as a dense array, which removes any asymmetry due to rounding."""
    A = W.to_dense().numpy()
    return (A + A.T) / 2


def _directed_slem(W: Tensor, matrix: Any, by_rows: bool) -> float:
    n = W.shape[0]
    walk = matrix if by_rows else matrix.T.tocsr()
    start = x = np.random.RandomState(0).standard_normal(n)
    for _ in range((n - 1).bit_length()):
        x = walk @ x
    if np.ptp(x) < 1e-14:  # as in de Bruijn graphs; solvers find such a multiple eigenvalue 0 only to a few digits
        return 0.0
    if n <= DENSE:
        values = np.linalg.eigvals(W.to_dense().numpy())
        moduli = np.sort(np.abs(np.delete(values, np.abs(values - 1).argmin())))
        return float(moduli[-1])
    from scipy.sparse.linalg import ArpackNoConvergence, eigs

    # W − 1(1/n)ᵀ has the eigenvalues of W, but 0 in place of the 1 (Wielandt)
    deflated = solvers.operator(n, lambda x: walk @ x - x.mean())
    try:
        values, vectors = eigs(deflated, k=1, which="LM", v0=start, tol=1e-9, maxiter=1000, ncv=40)
    except ArpackNoConvergence as error:
        raise ValueError(
            f"The Arnoldi iteration for the SLEM of this directed W on {n} workers did not converge in 1000 restarts. Use at "
            f"most {DENSE} workers, for which there is a dense solver."
        ) from error
    image = deflated.matvec(vectors[:, 0].real) + 1j * deflated.matvec(vectors[:, 0].imag)
    residual = float(np.linalg.norm(image - values[0] * vectors[:, 0]))
    if residual > RESIDUAL:
        raise ValueError(
            f"The eigenvalue {values[0]:.12g} has a residual of {residual:.1e}, too large to trust. Use a smaller n."
        )
    return float(abs(values[0]))
