"""Makes a matrix doubly stochastic if only rounding keeps it from being so."""

import numpy as np
import torch
from torch import Tensor

from graphs.properties import DUST, entries, matrix

ROUNDING = 0.02  # how far a sum of printed weights may be from 1: 0.33 + 0.33 + 0.33
_NEWTON_STEPS = 50
_SOLVER_STEPS = 20_000


def measure_sums(W: Tensor) -> tuple[float, float]:
    """Return how far the sum of a row, and the sum of a column, are from 1 at most."""
    rows, columns = (float((W.sum(axis).to_dense() - 1).abs().max()) for axis in (1, 0))
    return rows, columns


def balance_sums(W: Tensor, limit: float = ROUNDING) -> Tensor | None:
    """Scale the rows and columns of W (n, n) so that all sum to 1, and return the sparse result. No edge is added or lost.

    This is the limit of Sinkhorn's scaling. Newton's method finds it, as Sinkhorn's own iteration needs millions of rounds on a
    graph that mixes slowly. If no scaling exists, missing self weights first get the size of the sums' error. A negative self
    weight of about that size is what a correction of rounded rows has left, and counts as missing.

    Returns None if a sum is off by more than `limit`, or if no doubly stochastic matrix has these edges.

    >>> W = balance_sums(torch.tensor([[0.75, 0.25], [0.26, 0.74]], dtype=torch.float64))
    >>> W.to_dense().numpy().round(4).tolist()
    [[0.745, 0.255], [0.255, 0.745]]
    """
    error = max(measure_sums(W))
    if error > limit + DUST:
        return None
    n = len(W)
    rows, columns, values = (each.numpy() for each in entries(W))
    is_kept = (rows != columns) | (values > 0) | (values < -2 * error)
    rows, columns, values = rows[is_kept], columns[is_kept], values[is_kept]
    if not _has_total_support(rows, columns, n):
        missing = np.setdiff1d(np.arange(n), rows[rows == columns])
        rows = np.append(rows, missing)
        columns = np.append(columns, missing)
        values = np.append(values, np.full(len(missing), error))
        if not _has_total_support(rows, columns, n):
            return None
    scaled = _scale(rows, columns + n, values, 2 * n)
    if scaled is None:
        return None
    return matrix(torch.from_numpy(rows), torch.from_numpy(columns), torch.from_numpy(scaled), n)


def _has_total_support(rows: np.ndarray, columns: np.ndarray, n: int) -> bool:
    """Return whether each entry lies on a permutation of entries, which is when a scaling exists (Sinkhorn and Knopp 1967)."""
    from scipy.sparse import csr_array
    from scipy.sparse.csgraph import connected_components, maximum_bipartite_matching

    rows = rows.astype(np.int32)
    pattern = csr_array((np.ones(len(rows)), (rows, columns.astype(np.int32))), shape=(n, n))
    row_of_column = maximum_bipartite_matching(pattern, perm_type="row")
    if (row_of_column < 0).any():
        return False
    matched = row_of_column[columns]
    permuted = csr_array((np.ones(len(rows)), (rows, matched)), shape=(n, n))
    _, component = connected_components(permuted, connection="strong")
    return bool((component[rows] == component[matched]).all())


def _scale(first: np.ndarray, second: np.ndarray, values: np.ndarray, size: int) -> np.ndarray | None:
    """Rescale `values`, each of which is a term of the sums `first` and `second`, until all `size` sums are 1."""
    from scipy.sparse import csr_array
    from scipy.sparse.linalg import cg

    ends = np.concatenate([first, second])
    for _ in range(_NEWTON_STEPS):
        residual = 1 - np.bincount(ends, np.tile(values, 2), size)
        if np.abs(residual).max() < DUST / 2:
            return values
        sizes = np.abs(values)
        # The term on the diagonal keeps the singular direction, in which rows grow as columns shrink, from taking up rounding.
        jacobian = csr_array(
            (
                np.concatenate([sizes, sizes, sizes * (1 + 1e-13), sizes * (1 + 1e-13)]),
                (np.concatenate([ends, ends]), np.concatenate([second, first, ends])),
            ),
            shape=(size, size),
        )
        logarithms, _ = cg(jacobian, residual, rtol=1e-6, atol=1e-15, maxiter=_SOLVER_STEPS)
        step = np.sign(values) * (logarithms[first] + logarithms[second])
        values = values * np.exp(step / max(1.0, np.abs(step).max()))
    return None
