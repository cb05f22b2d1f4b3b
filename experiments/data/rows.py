"""Products of models with rows of a data matrix A, dense or sparse, for linear tasks."""

from typing import Any

import torch
from torch import Tensor


class Dense:
    """A data matrix A (N, d), stored as a dense tensor.

    >>> a = Dense(torch.tensor([[1.0, 2.0], [0.0, 3.0]]))
    >>> x, index = torch.tensor([[1.0, 1.0]]), torch.tensor([[1, 0]])
    >>> a.products(x, index), a.weighted_sum(torch.tensor([[1.0, 10.0]]), index)
    (tensor([[3., 3.]]), tensor([[10., 23.]]))
    """

    def __init__(self, a: Tensor) -> None:
        self.a = a

    def products(self, x: Tensor, index: Tensor) -> Tensor:
        """Return the dot products (m, b) of each of m models x (m, d) with its batch of data rows, given by `index` (m, b)."""
        return torch.bmm(self.a[index], x[:, :, None]).squeeze(-1)

    def weighted_sum(self, weight: Tensor, index: Tensor) -> Tensor:
        """Return the sums (m, d) of the data rows `index` (m, b), weighted by `weight` (m, b)."""
        return torch.bmm(weight[:, None], self.a[index]).squeeze(1)

    def all_products(self, x: Tensor) -> Tensor:
        """Return the dot products (k, N) of k models with all data rows."""
        return x @ self.a.T


class Sparse:
    """A sparse data matrix A with the methods of `Dense`, built from a SciPy CSR matrix.

    >>> from scipy.sparse import csr_array
    >>> a = Sparse(csr_array([[1.0, 2.0], [0.0, 3.0]]))
    >>> x, index = torch.tensor([[1.0, 1.0]]).double(), torch.tensor([[1, 0]])
    >>> a.products(x, index).tolist(), a.weighted_sum(torch.tensor([[1.0, 10.0]]).double(), index).tolist()
    ([[3.0, 3.0]], [[10.0, 23.0]])
    """

    def __init__(self, a: Any, dtype: torch.dtype = torch.float64, device: torch.device | str = "cpu") -> None:
        self.d = a.shape[1]
        self.begin = torch.as_tensor(a.indptr).to(device, torch.int64)
        self.column = torch.as_tensor(a.indices).to(device, torch.int64)
        self.value = torch.as_tensor(a.data).to(device, dtype)
        self.row = torch.repeat_interleave(self.begin.diff())

    def _entries(self, index: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        """Gather the stored entries of the data rows `index`.

        Returns:
            For each entry: its row's position in the flattened `index`, its index in the flattened models, and its value.
        """
        rows = index.flatten()
        length = self.begin[rows + 1] - self.begin[rows]
        position = torch.repeat_interleave(length)  # 0 0 1 1 1 for rows of 2 and 3 entries
        within = torch.arange(len(position), device=position.device) - (length.cumsum(0) - length)[position]
        entry = self.begin[rows][position] + within
        return position, position // index.shape[1] * self.d + self.column[entry], self.value[entry]

    def products(self, x: Tensor, index: Tensor) -> Tensor:
        position, column, value = self._entries(index)
        return x.new_zeros(index.numel()).index_add_(0, position, value * x.reshape(-1)[column]).view(index.shape)

    def weighted_sum(self, weight: Tensor, index: Tensor) -> Tensor:
        position, column, value = self._entries(index)
        sums = weight.new_zeros(len(index) * self.d).index_add_(0, column, value * weight.flatten()[position])
        return sums.view(len(index), self.d)

    def all_products(self, x: Tensor) -> Tensor:
        zero = x.new_zeros(len(self.begin) - 1)
        return torch.stack([zero.index_add(0, self.row, self.value * model[self.column]) for model in x])
