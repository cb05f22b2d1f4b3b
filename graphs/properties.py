"""Properties of a mixing matrix; if one does not hold, `offence` says where and by how much.

W[i, j] is the weight of j's message at i (receiver row). Sums and symmetry hold within `TOLERANCE` = 1e-6, so that
weights computed in float32 pass. Doubly stochastic means that rows and columns sum to one; negative entries are allowed,
because the fastest mixing matrices have them (`nonnegative` is a property of its own).
"""

import reprlib
from typing import Any

import numpy as np
import torch
from torch import Tensor

__all__ = ["TOLERANCE", "Incompatible", "aperiodic", "offence", "strongly_connected"]

TOLERANCE = 1e-6
_FEW = 4096  # entries that NumPy sorts as fast as torch
DUST = 1e-12  # smaller weights are rounding errors of a solver: they count neither as edges nor as negative


class Incompatible(ValueError):
    """An algorithm cannot run with a graph, matrix, schedule or option. The message says why, and gives a remedy."""


def checked(W: Any) -> Tensor:
    """W as a float64 tensor, dense or sparse COO; `ValueError` unless it is square, floating and finite.

    Takes tensors (any layout), numpy arrays, nested lists of floats, and scipy sparse matrices.
    """
    if hasattr(W, "edge_index") or hasattr(W, "period"):
        remedy = (
            "graphs.metropolis(topology), or graphs.given(topology) for the weights of a file"
            if hasattr(W, "edge_index")
            else "schedule(k), or graphs.contraction(schedule)"
        )
        raise ValueError(f"{W!r} is no mixing matrix, (n, n) weights. Use {remedy}.")
    W = tensor(W, "a mixing matrix")
    if W.ndim != 2 or W.shape[0] != W.shape[1] or W.shape[0] < 1:
        raise ValueError(
            f"The mixing matrix has shape {tuple(W.shape)}. It must be square, one row per receiving worker."
        )
    if not W.dtype.is_floating_point:
        raise ValueError(
            f"The mixing matrix has dtype {W.dtype}. It must be floating. Use graphs.metropolis(graphs.from_adjacency(A)) "
            "for an adjacency matrix, and W.double() for an integer W."
        )
    W = W.to(torch.float64).coalesce() if W.is_sparse else W.to(torch.float64)
    finite = np.isfinite((W.values() if W.is_sparse else W).numpy())
    if not finite.all():
        i, j = (W.indices().numpy()[:, ~finite] if W.is_sparse else np.argwhere(~finite).T)[:, 0].tolist()
        raise ValueError(f"W[{i}, {j}] is {W[i, j].item()}. Every weight must be finite.")
    return W


def tensor(A: Any, name: str) -> Tensor:
    """A tensor (any layout), array, nested list or scipy sparse matrix as a dense or sparse COO tensor on the CPU."""
    if isinstance(A, Tensor):
        A = A.detach().cpu()
        return A if A.layout in (torch.strided, torch.sparse_coo) else A.to_sparse_coo()
    from scipy.sparse import coo_array, issparse

    if issparse(A):
        A = coo_array(A)
        values = torch.as_tensor(A.data)
        places = torch.as_tensor(np.stack(A.coords), dtype=torch.int64)
        return torch.sparse_coo_tensor(places, values, A.shape, check_invariants=True)
    try:
        array = np.asarray(A)
        array = array if array.dtype != object else array.astype(np.float64)
        return torch.as_tensor(np.require(array, requirements="W"))  # torch warns of arrays that are read-only
    except (TypeError, ValueError) as error:
        raise ValueError(
            f"{reprlib.repr(A)} is not {name}. Give rows of equally many numbers, as a tensor, an array, a list or a "
            "scipy sparse matrix."
        ) from error


def matrix(rows: Tensor, columns: Tensor, values: Tensor, n: int) -> Tensor:
    """The sparse COO matrix with these entries, coalesced (repeated entries add up)."""
    # torch's coalesce costs three times this sort, and is needed only if an entry is given twice
    row, column = rows.numpy(), columns.numpy()
    key = row * n + column
    if len(key) < _FEW or np.count_nonzero(key[1:] < key[:-1]) < 8:
        # NumPy's stable sort merges a few sorted runs in one pass
        order = np.argsort(key, kind="stable")
    else:
        order = torch.sort(torch.from_numpy(key)).indices.numpy()
    key = key[order]
    places, weights = torch.from_numpy(np.array((row[order], column[order]))), values.double().numpy()[order]
    unique = not (key[1:] == key[:-1]).any()
    W = torch.sparse_coo_tensor(
        places, torch.from_numpy(weights), (n, n), device="cpu", check_invariants=False, is_coalesced=unique
    )
    return W.coalesce()


def from_edge_weights(pairs: np.ndarray, weights: Tensor, n: int) -> Tensor:
    """W = I − Σ_e w_e L_e of undirected edges (E, 2) with weights (E,)."""
    (i, j), w, diagonal, self_weight = pairs.T, weights.numpy(), np.arange(n), np.ones(n)
    np.subtract.at(self_weight, i, w)
    np.subtract.at(self_weight, j, w)
    places = np.concatenate((i, j, diagonal)), np.concatenate((j, i, diagonal))
    rows, columns, values = map(torch.from_numpy, (*places, np.concatenate((w, w, self_weight))))
    return matrix(rows, columns, values, n)


def entries(W: Tensor) -> tuple[Tensor, Tensor, Tensor]:
    """Rows, columns and values of the non-zero entries of W, sorted by (row, column)."""
    if W.is_sparse:
        W = W.coalesce()
        (rows, columns), values = W.indices(), W.values()
        if not bool((values == 0).any()):
            return rows, columns, values
        keep = values != 0
        return rows[keep], columns[keep], values[keep]
    rows, columns = W.nonzero(as_tuple=True)
    return rows, columns, W[rows, columns]


def csr(W: Tensor) -> Any:
    """W as a scipy `csr_array` of its non-zero entries."""
    from scipy.sparse import csr_array

    rows, columns, values = entries(W)
    n = W.shape[0]
    start = np.zeros(n + 1, dtype=np.int64)
    start[1:] = np.cumsum(np.bincount(rows.numpy(), minlength=n))
    small = np.int32 if len(values) < 2**31 else np.int64
    return csr_array((values.numpy(), columns.numpy().astype(small), start.astype(small)), shape=(n, n))


def without_rounding(pattern: Any) -> Any:
    """A scipy sparse matrix without its rounding errors, the entries of modulus up to 1e-12."""
    kept = pattern.copy()
    kept.data[np.abs(kept.data) <= DUST] = 0
    kept.eliminate_zeros()
    return kept


def offence(W: Tensor, name: str, label: str = "W") -> str | None:
    """None if W has the property, else a sentence that names the row, column or entry that is furthest off, and its value.

    Properties: "row_stochastic", "column_stochastic", "doubly_stochastic", "symmetric", "nonnegative".

    >>> offence(torch.tensor([[0.7, 0.5], [0.5, 0.5]]), "row_stochastic")
    'row 0 of W sums to 1.2, not 1'
    """
    if name == "doubly_stochastic":
        return offence(W, "row_stochastic", label) or offence(W, "column_stochastic", label)
    if name in ("row_stochastic", "column_stochastic"):
        axis = 1 if name == "row_stochastic" else 0
        total = W.sum(axis)
        error = ((total.to_dense() if total.is_sparse else total) - 1).abs()
        # the first of the largest errors, so that rounding does not decide which one is named
        i = int((error >= 0.999 * error.max()).nonzero()[0])
        if float(error[i]) <= TOLERANCE:
            return None
        rounding = " (rounding: normalise the weights in float64)" if float(error[i]) < 2e-3 else ""
        return f"{'row' if axis else 'column'} {i} of {label} sums to {_short(float(total[i]))}, not 1{rounding}"
    if name == "symmetric":
        rows, columns, values = entries((W - W.T) if not W.is_sparse else (W - W.t()).coalesce())
        if not len(values) or float(values.abs().max()) <= TOLERANCE:
            return None
        worst = int(values.abs().argmax())
        i, j = sorted((int(rows[worst]), int(columns[worst])))
        return f"{label}[{i}, {j}] is {_short(float(W[i, j]))} and {label}[{j}, {i}] is {_short(float(W[j, i]))}"
    if name == "nonnegative":
        rows, columns, values = entries(W)
        if not len(values) or float(values.min()) >= -DUST:
            return None
        worst = int(values.argmin())
        i, j = int(rows[worst]), int(columns[worst])
        return f"{label}[{i}, {j}] is {_short(float(values[worst]))}, a negative weight on the message {j} → {i}"
    raise ValueError(
        f"{name!r} is no property of a matrix. The properties are row_stochastic, column_stochastic, "
        "doubly_stochastic, symmetric and nonnegative."
    )


def without_drift(W: Tensor) -> Tensor:
    """W (float64) with rows, else columns, that sum to one to the last digit, if they do so within `TOLERANCE`.

    With weights from float32, models that agree would grow or shrink by 3e-8 a round.

    >>> W = without_drift(torch.full((3, 3), 1 / 3, dtype=torch.float32).double())
    >>> bool((W.sum(1) - 1).abs().max() < 1e-15)
    True
    """
    for axis, name in ((1, "row_stochastic"), (0, "column_stochastic")):
        total = W.sum(axis).to_dense()
        if offence(W, name) is None:
            if float((total - 1).abs().max()) < DUST:
                return W
            places = entries(W)
            exact = matrix(places[0], places[1], places[2] / total[places[1 - axis]], len(W))
            return exact if W.is_sparse else exact.to_dense()
    return W


def _short(value: float) -> str:
    # more digits if the sentence would read "1, not 1"
    return f"{value:.12g}" if f"{value:.6g}" == "1" else f"{value:.6g}"


def strongly_connected(pattern: Any) -> bool:
    """Whether a scipy sparse matrix's non-zero pattern links every worker to every other."""
    from scipy.sparse.csgraph import connected_components

    return connected_components(pattern, directed=True, connection="strong", return_labels=False) == 1


def closed_groups(walk: Any) -> list[np.ndarray]:
    """The strongly connected groups of workers that this row-stochastic walk cannot leave."""
    from scipy.sparse.csgraph import connected_components

    count, label = connected_components(walk, directed=True, connection="strong")
    rows, columns = walk.tocoo().coords
    across = label[rows] != label[columns]
    closed = np.setdiff1d(np.arange(count), label[rows[across]])
    return [np.flatnonzero(label == group) for group in closed]


def cycle_length(pattern: Any) -> int:
    """The greatest common divisor of the cycle lengths of a strongly connected pattern (0: it has no cycle)."""
    from scipy.sparse.csgraph import shortest_path

    if pattern.nnz == 0:
        return 0
    depth = shortest_path(pattern, unweighted=True, indices=0).astype(np.int64)
    rows, columns = pattern.tocoo().coords
    return int(np.gcd.reduce(np.abs(depth[rows] + 1 - depth[columns])))


def aperiodic(pattern: Any) -> bool:
    """Whether a strongly connected pattern has cycles of coprime lengths (a self weight is enough)."""
    return bool((pattern.diagonal() != 0).any()) or cycle_length(pattern) == 1
