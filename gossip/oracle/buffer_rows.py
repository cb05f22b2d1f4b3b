"""The buffers of several workers, with their running statistics in one matrix for each dtype and size."""

from collections.abc import Sequence

import torch
from torch import Tensor

from gossip.devices import copy_all, upload
from gossip.oracle.replica import Buffers


class BufferRows:
    """Holds the buffers of k workers. Running statistics are written in place, and other buffers are replaced.

    Attributes:
        initial: the statistics with which a worker starts.
        flat: for each dtype and size of statistics, a matrix whose k rows join them.
        others: by row, whatever else forward passes have written.

    >>> rows = BufferRows.start({"mean": torch.zeros(2), "count": torch.tensor(0)}, 3)
    >>> rows.set(1, {"mean": torch.ones(2), "table": None})
    >>> rows.view(1), rows.stack(slice(2))["mean"].tolist()
    ({'mean': tensor([1., 1.]), 'count': tensor(0), 'table': None}, [[0.0, 0.0], [1.0, 1.0]])
    """

    def __init__(
        self, initial: Buffers, names: list[list[str]], flat: list[Tensor], others: dict[int, Buffers]
    ) -> None:
        self.initial = initial
        self._names = names  # of the statistics in each matrix
        self.flat = flat
        self.others = others

    @classmethod
    def start(cls, initial: Buffers, count: int) -> "BufferRows":
        """Return the buffers of `count` workers that have taken no step."""
        kinds = {name: (b.dtype, b.numel()) for name, b in initial.items()}
        names = [[name for name in initial if kinds[name] == kind] for kind in dict.fromkeys(kinds.values())]
        with torch.inference_mode(False):
            flat = [torch.cat([initial[name].flatten() for name in group]).repeat(count, 1) for group in names]
        return cls(initial, names, flat, {})

    def copy(self, rows: Sequence[int]) -> "BufferRows":
        """Return a copy of these rows."""
        index = self._index(rows)
        with torch.inference_mode(False):
            flat = [matrix[index].clone() if isinstance(index, slice) else matrix[index] for matrix in self.flat]
        others = {i: self.others[row] for i, row in enumerate(rows) if row in self.others}
        return BufferRows(self.initial, self._names, flat, others)

    def paste(self, rows: Sequence[int], source: "BufferRows") -> None:
        """Overwrite these rows with those of `source`."""
        index = self._index(rows)
        for matrix, values in zip(self.flat, source.flat):
            matrix[index] = values
        for row in rows:
            self.others.pop(row, None)
        self.others |= {rows[i]: buffers for i, buffers in source.others.items()}

    def view(self, row: int) -> Buffers:
        """Return a worker's buffers by name. The statistics change with the row."""
        return self._split(row) | self.others.get(row, {})

    def get(self, row: int) -> Buffers:
        """Return a worker's buffers by name, which no later step changes."""
        return {name: view.clone() for name, view in self._split(row).items()} | self.others.get(row, {})

    def set(self, row: int, buffers: Buffers) -> None:
        """Replace a worker's buffers. Statistics that are left out get their initial values."""
        others = self.initial | buffers
        views = self._split(row)
        fitting = [name for name, view in views.items() if getattr(others[name], "shape", None) == view.shape]
        copy_all([views[name] for name in fitting], [others.pop(name).detach() for name in fitting])
        if others:
            self.others[row] = others
        else:
            self.others.pop(row, None)

    def stack(self, rows: slice) -> Buffers:
        """Return a contiguous copy (k, …) of each statistic. Under vmap, BatchNorm would lose its updates of a view."""
        found = dict.fromkeys(self.initial)
        for names, matrix in zip(self._names, self.flat):
            by_name = matrix[rows].unflatten(1, (len(names), -1)).transpose(0, 1)
            for name, part in zip(names, by_name.clone(memory_format=torch.contiguous_format)):
                found[name] = part.view(len(part), *self.initial[name].shape).data  # with a version counter of its own
        return found

    def unstack(self, rows: slice, stacks: Buffers) -> None:
        """Overwrite the statistics of these rows with a result of `stack`."""
        for names, matrix in zip(self._names, self.flat):
            torch.cat([stacks[name].unsqueeze(-1).flatten(1) for name in names], 1, out=matrix[rows])

    def _split(self, row: int) -> Buffers:
        found = dict.fromkeys(self.initial)
        for names, matrix in zip(self._names, self.flat):
            for name, part in zip(names, matrix[row].view(len(names), -1)):
                found[name] = part.view(self.initial[name].shape)
        return found

    def _index(self, rows: Sequence[int]) -> slice | Tensor:
        if not self.flat or not rows:
            return slice(0)
        if list(rows) == list(range(rows[0], rows[0] + len(rows))):
            return slice(rows[0], rows[0] + len(rows))
        return upload(torch.tensor(rows, device="cpu"), self.flat[0].device)
