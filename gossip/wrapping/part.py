"""Some of the parameters of a model's row, and the user's optimizer on them: all, or those of a bucket."""

from dataclasses import replace
from functools import cached_property
from typing import Any

import torch
from torch import Tensor

from gossip.devices import users_default
from gossip.wrapping.row_checks import local


class Part:
    """The gradient and the optimizer that an algorithm's `compute` uses for some columns of the row.

    Args:
        row: the `ModelRow`.
        members: which of its parameters.
        columns: their columns of the row.

    Attributes:
        own: (1, columns) on the meta device, without numbers. It represents the parameters' own gradients, which are not copied.
    """

    def __init__(self, row: Any, members: slice, columns: slice) -> None:
        self.row, self.columns, self._members = row, columns, members
        self.params, self.masters, self.own = row.params[members], row.masters[members], row.own[:, columns]
        of = row.layout
        self._layout = replace(of, names=of.names[members], shapes=of.shapes[members], strides=of.strides[members])
        self._grads: list[Tensor | None] = []  # of the parameters, for the next step
        self.steps = 0

    @cached_property
    def g(self) -> Tensor:
        """A buffer for a gradient (1, columns), allocated when an algorithm needs it."""
        return self.row.g[:, self.columns]

    @cached_property
    def views_g(self) -> list[Tensor]:
        return self.row.views_g[self._members]

    @torch.no_grad()
    def gradient(self, scale: Tensor | None = None, read: bool = False) -> Tensor:
        """See `ModelRow.gradient`."""
        self._grads = [None if p.grad is None else local(p.grad).to(self.row.x.dtype) for p in self.params]
        for grad in self._grads:
            if scale is not None and grad is not None:
                grad.div_(scale)  # in the parameter's own gradient too, as `GradScaler.unscale_` does
        if not read:
            return self.own
        self._gather()
        self._grads = [None if grad is None else view for grad, view in zip(self._grads, self.views_g)]
        if self.row.averaged:
            self._mark_used()
        return self.g

    def _gather(self) -> None:
        """Copy the gradients into `g`, with zeros for missing ones. On an accelerator, the usual case takes one call."""
        dense = [grad for grad in self._grads if grad is not None and grad.layout == torch.strided]
        in_order = len(dense) == len(self._grads) and all(view.is_contiguous() for view in self.views_g)
        if in_order and not self.g.is_cpu:
            torch.cat([grad.reshape(-1) for grad in dense], out=self.g[0])
            return
        for grad, view in zip(self._grads, self.views_g):
            if grad is None:
                view.zero_()
            else:
                view.copy_(grad.to_dense())  # embeddings may have sparse ones

    def step(self, x: Tensor, g: Tensor) -> None:
        """The user's optimizer steps x (1, columns) along g, in place; see `ModelRow.step`."""
        grads, self._grads = self._grads, []
        if g is not self.own and (g is not self.g or not grads):
            grads = self._pieces(g, skipped=not grads)
        if x.data_ptr() != self.masters[0].data_ptr():
            for master, view in zip(self.masters, self._layout.pieces(x[0])):
                master.data = view
        with self.row.aliases.watched(x), self.row.in_place(dict(zip(self.params, grads))), users_default():
            self.row.optimizer.step()
        self.steps += 1

    def _pieces(self, g: Tensor, skipped: bool) -> list[Tensor | None]:
        """A direction that the algorithm has made, by parameter: None where it is zero and this worker did not use the parameter.

        So a parameter that no worker uses, or a frozen one, gets no weight decay and no momentum, as under DDP. If the workers
        have voted on what was used, that alone decides.
        """
        self.g.copy_(g)  # some optimizers write into gradients (foreach Nesterov), and g is the algorithm's
        if self.row.used_anywhere is not None:
            voted = self.row.used_anywhere()
            return [view if i in voted else None for i, view in enumerate(self.views_g)]
        pieces = [
            view if known or ((p.requires_grad or self.row.averaged) and view.any()) else None
            for p, known, view in zip(self.params, self._used_here(skipped), self.views_g)
        ]
        if self.row.averaged:
            first = self.g[0, self._starts]
            self.g[0, self._starts] = first.masked_fill(first.abs() <= 2 * self._mark, 0)
        return pieces

    def _used_here(self, skipped: bool) -> list[bool]:
        """Which parameters this worker has used. One that has `skipped` its gradient reads that from an average."""
        if skipped and self.row.averaged:
            return [False] * len(self.params)
        if skipped and all(p.grad is None for p in self.params):  # its loop has ended
            return [p.requires_grad for p in self.params]
        return [p.grad is not None for p in self.params]

    def _mark_used(self) -> None:
        """Make the first number of each gradient non-zero, by an amount that vanishes beside any other gradient.

        The average then tells every worker whether any has used the parameter, even if its gradient was zero. Without that,
        replicas would disagree on whether to step it. DDP spends a second all-reduce on this.
        """
        first = self.g[0, self._starts]
        self.g[0, self._starts] = first.masked_fill(first == 0, self._mark)
        for grad, view in zip(self._grads, self.views_g):
            if grad is None:
                view.zero_()

    @property
    def _mark(self) -> float:
        return torch.finfo(self.g.dtype).tiny * 2**20  # still a normal number when divided by the number of workers

    @cached_property
    def _starts(self) -> Tensor:
        """The first column of each parameter that is not empty."""
        starts = [view.storage_offset() - self.g.storage_offset() for view in self.views_g if view.numel()]
        return torch.tensor(starts, dtype=torch.int64, device=self.g.device)
