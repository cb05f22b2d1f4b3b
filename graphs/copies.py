"""Private copies of matrices that the caller may modify in place, so that results cached for a copy stay valid."""

import torch
from torch import Tensor


class MatrixCopies:
    """Copies matrices, and returns the same copy again for as long as the original is unchanged.

    The contents are compared, because a write through NumPy or `.data` leaves no other trace.

    Args:
        size: how many copies are remembered.

    >>> copies, W = MatrixCopies(4), torch.eye(2)
    >>> first = copies.of(W)
    >>> copies.of(W) is first, copies.of(W.mul_(2)) is first, first.tolist()
    (True, False, [[1.0, 0.0], [0.0, 1.0]])
    """

    def __init__(self, size: int) -> None:
        self._size = size
        self._by_id: dict[int, Tensor] = {}

    def of(self, W: Tensor) -> Tensor:
        """Return a copy of W, dense or sparse COO."""
        current = W
        if W.layout != torch.strided and not (W.is_sparse and W.is_coalesced()):
            current = W.to_sparse_coo().coalesce()
        copy = self._by_id.get(id(W))
        if copy is None or not _are_equal(copy, current):
            copy = current.clone()
            self._by_id[id(W)] = copy
            if len(self._by_id) > self._size:
                del self._by_id[next(iter(self._by_id))]
        return copy


def _are_equal(A: Tensor, B: Tensor) -> bool:
    if A.is_sparse != B.is_sparse or A.dtype != B.dtype or A.shape != B.shape:
        return False
    if A.is_sparse:
        return torch.equal(A.indices(), B.indices()) and torch.equal(A.values(), B.values())
    return torch.equal(A, B)
