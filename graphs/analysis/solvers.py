"""Solvers for the extreme eigenvalues of a large sparse symmetric W, with a check of the residual.

No method suits all graphs. Long thin graphs (rings, paths, road maps) have gaps of 1/n², which a Krylov method on W never
resolves, but their matrices are narrow bands after reordering. For these, I − W is factorised with one worker grounded (held at
zero), and Lanczos runs on its pseudo-inverse. On wider graphs, plain Lanczos (three-term, no reorthogonalisation, the constant
vector projected out every eight steps) gives both ends of the spectrum at once. The start vectors are fixed, so results are
bitwise reproducible.
"""

from collections.abc import Callable
from typing import Any

import numpy as np

__all__ = ["extreme_deficits", "second_vector"]

STEPS = 30_000
BAND_WORK = 4e10  # the largest n·bandwidth² for which a banded Cholesky takes only seconds
BAND_MEMORY = 2e8  # the largest n·bandwidth, which is the number of stored elements


def extreme_deficits(W: Any, both: bool = True) -> tuple[float, float]:
    """Return 1 − λ₂ and 1 − λₙ of a sparse symmetric connected W: the extreme eigenvalues of I − W on zero-mean vectors.

    Args:
        W: scipy `csr_array`, symmetric, rows summing to one.
        both: whether 1 − λₙ is needed too. If not, it may be NaN.

    Raises `ValueError` with the best known bound if the method does not converge.
    """
    n = W.shape[0]
    band = _band(W)
    try:
        apply_inverse = None if band is None else _pseudo_inverse(band[0], band[1][1:])
    except np.linalg.LinAlgError:
        apply_inverse = None  # W has negative weights and an eigenvalue above 1
    if band is None or apply_inverse is None:
        low, high = _lanczos(lambda x: W @ x, n, "W")
        return 1 - high, 1 - low
    order = band[1]
    smallest = 1 / _lanczos(apply_inverse, n, "the inverse of I − W", (1,), 1e-7)[1]
    if not both:
        return smallest, float("nan")
    # a Ritz value is at least λₙ, and W − σI is positive definite only for σ below λₙ: bisect between the two
    upper = _lanczos(lambda x: W @ x, n, "W", (0,), 1e-3)[0]
    bands, _ = _to_banded(W, order, -1.0, 0.0)
    step = 1e-9
    lower = upper - step
    while not _is_positive_definite(bands, lower):
        upper = lower
        step = 8 * step
        lower = upper - step
    while upper - lower > 1e-9:
        middle = (upper + lower) / 2
        if _is_positive_definite(bands, middle):
            lower = middle
        else:
            upper = middle
    return smallest, 1 - (upper + lower) / 2


def _is_positive_definite(bands: np.ndarray, sigma: float) -> bool:
    """Return whether the banded matrix minus σI is positive definite."""
    from scipy.linalg import cholesky_banded

    shifted = bands.copy()
    shifted[-1] -= sigma
    try:
        cholesky_banded(shifted, overwrite_ab=True, check_finite=False)
    except np.linalg.LinAlgError:
        return False
    return True


def second_vector(W: Any) -> np.ndarray:
    """Return the unit eigenvector of W's second largest eigenvalue.

    Its mean is zero, and its first entry of largest magnitude is positive.
    """
    from scipy.sparse.linalg import ArpackNoConvergence, eigsh

    n = W.shape[0]
    band = _band(W)
    apply = _pseudo_inverse(band[0], band[1][1:]) if band is not None else (lambda x: W @ x - x.mean())
    try:
        _, vector = eigsh(operator(n, apply), k=1, which="LA", v0=_start_vector(n), tol=1e-8, ncv=40)
    except ArpackNoConvergence as error:
        raise ValueError(
            f"The Fiedler vector of this graph on {n} workers did not converge. Use a smaller n."
        ) from error
    v = vector[:, 0] - vector[:, 0].mean()
    v /= np.linalg.norm(v)
    return v if v[np.abs(v).argmax()] > 0 else -v


def _start_vector(n: int) -> np.ndarray:
    x = np.random.RandomState(0).standard_normal(n)
    return x - x.mean()


def _band(W: Any) -> tuple[np.ndarray, np.ndarray] | None:
    """Reorder I − W into a narrow band for a Cholesky factorisation, or return None if Lanczos is cheaper.

    Returns the matrix without its first worker in LAPACK's upper banded storage, and the order of the workers.
    """
    from scipy.sparse.csgraph import reverse_cuthill_mckee, shortest_path

    n = W.shape[0]
    pattern = abs(W)
    hops = shortest_path(pattern, unweighted=True, indices=0)
    depth = float(hops[np.isfinite(hops)].max())
    if depth < 4 * np.log2(n):
        return None
    order = reverse_cuthill_mckee(W.tocsr(), symmetric_mode=True)
    position = np.empty(n, dtype=np.int64)
    position[order] = np.arange(n)
    coo = W.tocoo()
    rows = position[coo.coords[0]]
    columns = position[coo.coords[1]]
    width = int(np.abs(rows - columns).max())
    work = float(n) * width * width
    memory = float(n) * (width + 1)
    # Lanczos takes about ten steps per hop of the diameter
    if work > BAND_WORK or memory > BAND_MEMORY or 0.3 * work + 200 * memory > 10 * depth * 3 * (W.nnz + 8 * n):
        return None
    return _to_banded(W, order, 1.0, 1.0, grounded=True)[0], order


def _to_banded(
    W: Any, order: np.ndarray, sign: float, shift: float, grounded: bool = False
) -> tuple[np.ndarray, np.ndarray]:
    """Return sign·(shift·I − W) in LAPACK's upper banded storage, and the workers that its rows belong to.

    The rows follow `order`. With `grounded`, the first worker is left out.
    """
    position = np.empty(len(order), dtype=np.int64)
    position[order] = np.arange(len(order))
    coo = W.tocoo()
    rows = position[coo.coords[0]]
    columns = position[coo.coords[1]]
    keep = (columns >= rows) & (rows >= grounded)
    rows = rows[keep] - grounded
    columns = columns[keep] - grounded
    values = coo.data[keep]
    width = int((columns - rows).max())
    bands = np.zeros((width + 1, len(order) - grounded))
    bands[width + rows - columns, columns] = -sign * values
    bands[width] += sign * shift
    return bands, order[int(grounded) :]


def _pseudo_inverse(bands: np.ndarray, order: np.ndarray) -> Callable[[np.ndarray], np.ndarray]:
    """Return a function that solves the banded system A y = x and centres y. Workers outside `order` are held at zero.

    For I − W with one worker held at zero, this is exactly the pseudo-inverse on vectors of mean zero.
    """
    from scipy.linalg import cho_solve_banded, cholesky_banded

    factor = cholesky_banded(bands, overwrite_ab=True, check_finite=False)

    def apply(x: np.ndarray) -> np.ndarray:
        y = np.zeros_like(x)
        y[order] = cho_solve_banded((factor, False), x[order], check_finite=False)
        return y - y.mean()

    return apply


def operator(n: int, apply: Callable[[np.ndarray], np.ndarray]) -> Any:
    """Wrap a function on vectors of shape (n,) as a scipy `LinearOperator`."""
    from scipy.sparse.linalg import LinearOperator

    make: Any = LinearOperator
    return make((n, n), matvec=apply, dtype=np.float64)


def _lanczos(
    apply: Callable[[np.ndarray], np.ndarray],
    n: int,
    name: str,
    ends: tuple[int, ...] = (0, 1),
    tolerance: float = 1e-5,
) -> tuple[float, float]:
    """Return the smallest and the largest eigenvalue of a symmetric operator on zero-mean vectors.

    `ends` lists those that must converge: 0 for the smallest, 1 for the largest. If `name` is "W", `tolerance` is relative to
    their distances from −1 and 1. Otherwise it is relative to their magnitudes.
    """
    from scipy import linalg

    eigh: Any = linalg.eigh_tridiagonal
    q = _start_vector(n)
    previous = np.zeros(n)
    q /= np.linalg.norm(q)
    axpy: Any = linalg.get_blas_funcs("axpy", (q,))  # y += a·x in one pass over memory
    alpha: list[float] = []
    beta: list[float] = []
    next_check = 12
    low = high = scale = 0.0
    for step in range(1, STEPS + 1):
        r = apply(q)
        alpha.append(float(q @ r))
        r = axpy(q, r, a=-alpha[-1])
        if beta:
            r = axpy(previous, r, a=-beta[-1])
        if step % 8 == 0:
            # rounding brings the constant back slowly, through both terms of the recurrence
            r -= r.mean()
            q -= q.mean()
        norm = float(np.sqrt(r @ r))
        scale = max(scale, norm, abs(alpha[-1]))
        # only rounding is left, so the Krylov space of the start contains every eigenvalue
        exhausted = norm < 1e-10 * scale
        if step >= next_check or exhausted:
            next_check = int(1.15 * step) + 8
            d = np.array(alpha)
            e = np.array(beta)
            values = []
            residuals = []
            for index in (0, step - 1):
                value, vector = eigh(d, e, select="i", select_range=(index, index))
                values.append(float(value[0]))
                residuals.append(norm * abs(float(vector[-1, 0])))
            low, high = values
            # the error is at most the residual, and usually its square over the distance to the next eigenvalue
            distances = (1 + low, 1 - high) if name == "W" else values
            accurate = all(residuals[k] <= max(tolerance * abs(distances[k]), 1e-13) for k in ends)
            if accurate or exhausted:
                return low, high
        beta.append(norm)
        r *= 1 / norm
        previous = q
        q = r
    raise ValueError(
        f"Lanczos on {name} ({n} workers) has not converged in {STEPS} steps, because the eigenvalues are too close together. "
        f"The best bound found is 1 − λ₂ ≤ {1 - high if name == 'W' else 1 / high:.3g}. Use a closed form or a smaller n."
    )
