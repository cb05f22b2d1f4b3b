"""Exact eigenvalues of a translation-invariant W, such as that of a ring, torus, hypercube or any circulant graph.

If W commutes with the translations of Z_{m1} × … × Z_{mr} (worker numbers written in mixed radix), row 0 gives all eigenvalues:
λ_k = Σ_s W[0, s] ω^{k·s}. The differences 1 − λ_k are sums of 2 sin² terms, so that even a gap of 1e-12 is accurate.
"""

import math
from collections.abc import Iterator

import numpy as np
from torch import Tensor

from graphs.properties import entries

DIRECT = 64  # up to this many entries of row 0, eigenvalues are summed directly; beyond, by an FFT


def group(W: Tensor) -> tuple[int, ...] | None:
    """Find a grid shape (m1, …, mr) whose cyclic shifts leave W unchanged, or return None. A circulant W gives (n,).

    >>> from graphs import metropolis, ring, torus, star
    >>> [group(metropolis(t)) for t in (ring(6), torus(3, 5), star(4))]
    [(6,), (3, 5), None]
    """
    n = W.shape[0]
    rows, columns, values = (part.numpy() for part in entries(W))
    counts = np.bincount(rows, minlength=n)
    if not len(rows) or counts.min() != counts.max():
        return None
    degree = int(counts[0])
    offsets = [int(s) for s in columns[:degree]]
    for shape in _candidate_shapes(n, offsets):
        if _is_invariant(shape, rows, columns, values, degree):
            return shape
    return None


def _candidate_shapes(n: int, offsets: list[int]) -> Iterator[tuple[int, ...]]:
    yield (n,)
    if len(offsets) > DIRECT:
        return
    strides = sorted({s for s in offsets if 1 < s < n and n % s == 0})
    tried = 0
    # the longest chains of strides 1 | s1 | s2 … | n come first: a hypercube has the longest, a torus a single step
    stack: list[list[int]] = [[1]]
    chains: list[list[int]] = []
    while stack and len(chains) < 256:
        chain: list[int] = stack.pop()
        chains.append(chain)
        stack += [[*chain, s] for s in strides if s > chain[-1] and s % chain[-1] == 0]
    for chain in sorted(chains, key=lambda chain: -len(chain)):
        if len(chain) > 1 and tried < 32:
            tried += 1
            ends = [*chain, n]
            yield tuple(ends[k + 1] // ends[k] for k in reversed(range(len(chain))))


def _is_invariant(
    shape: tuple[int, ...], rows: np.ndarray, columns: np.ndarray, values: np.ndarray, degree: int
) -> bool:
    n = math.prod(shape)
    offsets = np.zeros_like(rows)
    stride = n
    for side in shape:
        stride //= side
        digit = (columns // stride - rows // stride) % side
        offsets += digit * stride
    # Comparing two rows first rejects most candidates without the full check.
    for stop in (2 * degree, len(rows)):
        table = offsets[:stop].reshape(-1, degree)
        order = np.argsort(table, axis=1, kind="stable")
        weights = np.take_along_axis(values[:stop].reshape(-1, degree), order, 1)
        table = np.take_along_axis(table, order, 1)
        if (table != table[0]).any() or np.abs(weights - weights[0]).max() > 1e-13:
            return False
    return True


def deficits(W: Tensor, shape: tuple[int, ...]) -> np.ndarray:
    """Return 1 − λ for every eigenvalue λ of a W that is invariant under the cyclic shifts of `shape`.

    The result has one entry per character of the group: (n,) complex128, or float64 if all are real. Entry 0 belongs to the
    constant vector. It is accurate to the last digits of 1 − λ, not only of λ. The rows of W must sum to one.

    >>> from graphs import metropolis, ring
    >>> [round(float(x), 6) for x in deficits(metropolis(ring(4)), (4,))]
    [0.0, 0.666667, 1.333333, 0.666667]
    """
    n = W.shape[0]
    rows, columns, values = (part.numpy() for part in entries(W))
    in_first_row = rows == 0
    offsets = columns[in_first_row]
    weights = values[in_first_row]
    if len(offsets) > DIRECT:
        row = np.zeros(n)
        row[offsets] = weights
        mu = 1 - np.conj(np.fft.fftn(row.reshape(shape))).ravel()
        return mu.real if np.abs(mu.imag).max() < 1e-13 else mu
    k = np.arange(n)
    real = np.zeros(n)
    imaginary = np.zeros(n)
    for s, w in zip(offsets.tolist(), weights.tolist()):
        if s == 0:
            continue
        phase = np.zeros(n)
        stride = n
        for side in shape:
            stride //= side
            digit = s // stride % side
            if digit:
                phase += (k // stride % side * digit % side) / side
        real += 2 * w * np.sin(np.pi * phase) ** 2
        imaginary -= w * np.sin(2 * np.pi * phase)
    return real if np.abs(imaginary).max() < 1e-13 else real + 1j * imaginary
