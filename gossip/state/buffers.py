"""Mixes and averages a module's floating-point buffers, such as BatchNorm's statistics, by packing them into one flat row."""

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from gossip import devices
from gossip.devices import copy_all
from gossip.state import average
from gossip.state.layout import Layout


def should_mix(buffers: str) -> bool:
    """Check the option `buffers`, and return whether it is "mix" instead of "local"."""
    if buffers not in ("local", "mix"):
        raise ValueError(
            f'buffers must be "local" (each worker keeps its own) or "mix" (mixed by W), got buffers={buffers!r}'
        )
    return buffers == "mix"


def get_dense_buffers(model: nn.Module) -> dict[str, Tensor]:
    """Return a module's buffers by name, without sparse ones (such as a graph's matrix) and quantized ones.

    The library neither changes nor saves those.
    """
    return {name: b for name, b in model.named_buffers() if b.layout == torch.strided and not b.is_quantized}


def find_mixable(model: nn.Module) -> list[str]:
    """Return the names of the buffers that can be mixed, which are the floating-point ones of two bytes or more.

    A buffer that contains an infinity is taken to be a mask and is left out, unless it is a running statistic.

    >>> find_mixable(nn.utils.parametrizations.spectral_norm(nn.Linear(2, 2))), find_mixable(nn.BatchNorm1d(2))
    ([], ['running_mean', 'running_var'])
    """
    return list(average.describe(get_dense_buffers(model).items()))


def _view_buffers(model: nn.Module | None) -> dict[str, Tensor]:
    """Return writable views of a module's dense buffers by name."""
    return {} if model is None else {name: get_writable_view(b) for name, b in get_dense_buffers(model).items()}


def average_worker_buffers(
    model: nn.Module | None,
    workers: list[list[Tensor]],
    names: list[str] | None = None,
    weights: Sequence[float] | None = None,
) -> list[Tensor]:
    """Return the average of the workers' buffers. For a buffer that cannot be mixed, return the first worker's.

    Each worker has a list of the buffers with these `names`, by default of all dense ones. The `weights` are equal by default.

    >>> one, two = ([torch.tensor([mean]), torch.tensor([1.0]), torch.tensor(7)] for mean in (-2.0, 2.0))
    >>> average_worker_buffers(nn.BatchNorm1d(1), [one, two])
    [tensor([0.]), tensor([5.]), tensor(7)]
    """
    if model is None:
        return [b.clone() for b in workers[0]]
    each = [dict(zip(names or get_dense_buffers(model), buffers)) for buffers in workers]

    def mean_of(pack: average.Pack) -> Tensor:
        rows = devices.widen(torch.stack([pack(buffers) for buffers in each]))
        if weights is None:
            return rows.mean(0)
        column = rows.new_tensor(weights)[:, None]
        return (rows * column).mean(0) / column.mean()

    averages = average.average(average.agree(average.describe(buffers.items()) for buffers in each), mean_of)
    return [averages[name] if name in averages else b.clone() for name, b in each[0].items()]


def get_writable_view(b: Tensor) -> Tensor:
    """Return a writable view of a buffer's memory, undoing any expansion, conjugation or negation of the view.

    >>> get_writable_view(torch.ones(1).expand(3)).shape
    torch.Size([1])
    """
    if b.is_conj():
        b = b.conj()
    elif b.is_neg():
        b = b._neg_view()
    if 0 in b.stride():
        b = b[tuple(slice(1 if stride == 0 else None) for stride in b.stride())]
    return b.data if b.is_inference() else b  # such as a cache that was filled during a validation


def reset_nonfinite_statistics(model: nn.Module) -> None:
    """Reset the BatchNorm statistics that are not finite, for a worker whose model was replaced by its neighbours' average.

    >>> norm = nn.BatchNorm1d(1)
    >>> _ = norm(torch.tensor([[0.0], [torch.nan]]))
    >>> reset_nonfinite_statistics(norm)
    >>> norm.running_mean, norm.running_var
    (tensor([0.]), tensor([1.]))
    """
    for module in model.modules():
        is_norm = isinstance(module, nn.modules.batchnorm._NormBase)
        if is_norm and not all(b.isfinite().all() for b in module.buffers()):
            module.reset_running_stats()


class MixedBuffers:
    """Packs a module's mixable buffers (at least one) into one row. Running variances become second moments, var + mean².

    With running variances the row is float64, because in float32 var + mean² − mean² may be 0 or far above var. The row's last
    element is the sum of the mixing weights, which is 1 when it is sent. All other elements are divided by it after mixing,
    because the rows of W need not sum to 1 (push-sum).
    """

    def __init__(self, model: nn.Module, names: list[str] | None = None) -> None:
        self.names = find_mixable(model) if names is None else names
        parts = (name.rpartition(".") for name in self.names)
        self._owners = [(model.get_submodule(path), name) for path, _, name in parts]
        buffers = self.buffers
        norms: list[Any] = [m for m in model.modules() if isinstance(getattr(m, "running_var", None), Tensor)]
        dtype = devices.widest(buffers[0].device) if norms else torch.float32
        for b in buffers:
            dtype = torch.promote_types(dtype, b.dtype)
        originals = [getattr(module, name) for module, name in self._owners]
        position = {b: i for i, b in enumerate(originals) if b.shape == buffers[i].shape}
        pairs = [(getattr(m, "running_mean", None), m.running_var) for m in norms]
        self._pairs = [(position[mean], position[var]) for mean, var in pairs if mean in position and var in position]
        self._lay_out(buffers, dtype)

    def _lay_out(self, buffers: list[Tensor], dtype: torch.dtype) -> None:
        layout = Layout.of([(name, b.to(dtype)) for name, b in zip(self.names, buffers)])
        self.row = torch.zeros(1, layout.d + 1, dtype=dtype, device=layout.device)
        self.views = list(layout.views(self.row[0, :-1]).values())
        self.moments = [(self.views[mean], self.views[var]) for mean, var in self._pairs]

    @property
    def buffers(self) -> list[Tensor]:
        """The current buffers: a module may assign a new tensor at every step."""
        return [get_writable_view(getattr(module, name)) for module, name in self._owners]

    def mix(self, mix: Callable[[Tensor], Any]) -> None:
        """Mix the module's buffers in place. `mix` replaces a row (1, b) by a weighted sum of the workers' rows."""
        buffers = self.buffers
        self.read(buffers)
        mix(self.row)
        self.write(buffers)

    def mix_each(self, workers: list[list[Tensor]], mix: Callable[[Tensor], Any]) -> None:
        """Mix the buffers of m local workers in place. `mix` changes their rows (m, b)."""
        rows = self.rows(workers)
        mix(rows)
        for row, buffers in zip(rows, workers):
            self.row.copy_(row)
            self.write(buffers)

    def rows(self, workers: list[list[Tensor]]) -> Tensor:
        """Return the packed rows (m, b) of these workers' buffers."""
        rows = []
        for buffers in workers:
            if other := [name for name, a, b in zip(self.names, workers[0], buffers) if a.shape != b.shape]:
                raise ValueError(
                    f'Buffer {other[0]!r} has different shapes at two workers. Only equal shapes mix. Use buffers="local".'
                )
            self.read(buffers)
            rows.append(self.row.clone())
        return torch.cat(rows)

    def read(self, buffers: list[Tensor]) -> None:
        """Pack these buffers into `row`."""
        if any(view.shape != b.shape for view, b in zip(self.views, buffers)):  # quantization observers resize buffers
            self._lay_out(buffers, self.row.dtype)
        copy_all(self.views, buffers)
        self.row[:, -1] = 1
        for mean, var in self.moments:
            var.addcmul_(mean, mean)

    def write(self, buffers: list[Tensor]) -> None:
        """Unpack `row` into these buffers. This overwrites `row`."""
        self.row /= self.row[:, -1:].clone()
        for mean, var in self.moments:
            var.addcmul_(mean, mean, value=-1).clamp_(min=0)
        copy_all(buffers, self.views)
