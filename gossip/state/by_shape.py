"""Optimizers for whole matrices (Muon) on rows, and another optimizer (AdamW) for all other parameters."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, cast

import torch
from torch import Tensor

from gossip.state.layout import Layout
from gossip.state.optimizer import OptimizerFactory, step_without_wrappers


@dataclass(frozen=True)
class ByShape:
    """Makes a local optimizer that treats each row as the parameters of a model, so it need not be element-wise.

    Every parameter with two axes counts as a matrix, also an embedding and the output layer. `gossip.ByRole` leaves those out,
    as Muon's authors advise. A step handles one worker after the other.

    Args:
        matrices: makes the optimizer for parameters with two axes, for example `functools.partial(torch.optim.Muon, lr=0.02)`.
        others: makes the optimizer for all other parameters.
        lr: a factor for both learning rates, which schedulers change.
        layout: the parameters of a row, which the trainer fills in. Without a layout, a row is one vector.

    >>> import gossip, graphs
    >>> layout = gossip.Layout.of(torch.nn.Linear(3, 2))
    >>> muon = ByShape(partial(torch.optim.Muon, lr=0.1), partial(torch.optim.SGD, lr=0.1), layout=layout)
    >>> gradient, x0 = lambda x, workers, step: x - 1, torch.zeros(layout.d)
    >>> *_, last = gossip.simulate(gradient, gossip.DPSGD(muon), graphs.ring(4), 1, x0=x0)
    >>> last.x[0, 6:], bool(0.05 < last.x[0, :6].norm() < 0.15)  # the norm of Muon's step is about lr for any gradient
    (tensor([0.1000, 0.1000]), True)
    """

    matrices: OptimizerFactory
    others: OptimizerFactory
    lr: float = 1.0
    layout: Layout | None = None

    row_wise = True  # by construction, so it is not tested

    def __call__(self, params: Iterable[Tensor]) -> torch.optim.Optimizer:
        """The optimizer of one stack of rows (m, d)."""
        (rows,) = params
        return RowsByShape(rows, self)

    def select_matrices(self, layout: Layout) -> list[bool]:
        """For each parameter, whether `matrices` steps it."""
        return [len(shape) == 2 for shape in layout.shapes]

    def bind(self, layout: Layout | None) -> ByShape:
        """The same factory for the parameters of a model, unless it already has a layout; None removes that."""
        return self if None not in (self.layout, layout) else replace(self, layout=layout)


class RowsByShape(torch.optim.Optimizer):
    """Two optimizers on views of the rows. Their buffers are stored in rows, too. `lr` is a factor for their learning rates."""

    def __init__(self, rows: Tensor, factory: ByShape) -> None:
        super().__init__([rows], {"lr": factory.lr})
        self._rows, self._layout = rows, factory.layout
        views = self._views(rows.data)
        self._leaves = [torch.nn.Parameter(view) for view in views]
        is_matrix = [False] if self._layout is None else factory.select_matrices(self._layout)
        pairs = list(zip(self._leaves, is_matrix * len(rows), strict=True))
        groups = [p for p, matrix in pairs if matrix], [p for p, matrix in pairs if not matrix]
        optimizers: list[Any] = [make(part) for make, part in zip((factory.matrices, factory.others), groups) if part]
        self._inner = [(optimizer, [group["lr"] for group in optimizer.param_groups]) for optimizer in optimizers]
        for group in (group for optimizer in optimizers for group in optimizer.param_groups):
            if "foreach" in group:  # foreach SGD would write to the gradient
                group["foreach"] = False
        self._shared: Any = None  # the buffers of which both optimizers hold views

    def _views(self, rows: Tensor) -> list[Tensor]:
        """Views of every parameter of every row."""
        return [v for row in rows for v in ([row] if self._layout is None else self._layout.views(row).values())]

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:  # type: ignore[override]
        """One step of all rows."""
        factor = self.param_groups[0]["lr"]
        for leaf, x, g in zip(self._leaves, self._views(self._rows.data), self._views(cast("Tensor", self._rows.grad))):
            leaf.data, leaf.grad = x, g
        if self.state[self._rows] is not self._shared:
            self._load_buffers()
        for optimizer, lrs in self._inner:
            for group, lr in zip(optimizer.param_groups, lrs):
                group["lr"] = lr * factor
            step_without_wrappers(optimizer)
        if self._shared is None:
            self._buffers_to_rows()

    def _load_buffers(self) -> None:
        """Give both optimizers the buffers of a checkpoint, which are named `0.…` and `1.…`."""
        self._shared = self.state[self._rows] or None
        for optimizer, _ in self._inner:
            optimizer.state.clear()
        for name, buffer in self.state[self._rows].items():
            number, _, key = name.partition(".")
            optimizer = self._inner[int(number)][0]
            parameters = {id(p) for group in optimizer.param_groups for p in group["params"]}
            views = self._views(buffer) if buffer.ndim else [buffer] * len(self._leaves)
            pairs = [(leaf, view) for leaf, view in zip(self._leaves, views) if id(leaf) in parameters]
            # every parameter has its own step count, and the first one's is the buffer
            for i, (leaf, view) in enumerate(pairs):
                optimizer.state[leaf][key] = view.clone() if i and not buffer.ndim else view

    def _buffers_to_rows(self) -> None:
        """Move the buffers that the first step has made into rows."""
        buffers: dict[str, Tensor] = {}
        for number, (optimizer, _) in enumerate(self._inner):
            for leaf, state in optimizer.state.items():
                for key, value in state.items():
                    name = f"{number}.{key}"
                    if isinstance(value, Tensor) and name not in buffers:
                        buffers[name] = torch.zeros_like(self._rows.data) if value.shape == leaf.shape else value
        for name, buffer in buffers.items():
            number, _, key = name.partition(".")
            for leaf, view in zip(self._leaves, self._views(buffer) if buffer.ndim else ()):
                if (value := self._inner[int(number)][0].state.get(leaf, {}).get(key)) is not None:
                    self._inner[int(number)][0].state[leaf][key] = view.copy_(value)
        self.state[self._rows] = self._shared = buffers


def bind_layout(factory: Any, layout: Layout | None) -> Any:
    """The factory, with the layout bound to it and to the factories inside of it, see `gossip.scheduled`."""
    if isinstance(factory, partial):
        args = tuple(bind_layout(arg, layout) for arg in factory.args)
        changed = any(new is not old for new, old in zip(args, factory.args))
        return partial(factory.func, *args, **factory.keywords) if changed else factory
    return factory.bind(layout) if hasattr(factory, "bind") else factory
