"""The `grad` of a simulated `Method`, which can also serve some of a step's workers without evaluating the others."""

import contextlib
from collections.abc import Callable, Collection
from typing import Any

import torch
from torch import Tensor

from gossip.clocks.gradient import Aside, BatchGradient
from gossip.traffic.dry_run import keep_generators


class RowsGradient(BatchGradient):
    """A `BatchGradient` of m workers. Each worker has its own first gradient, for its training loss and BatchNorm statistics.

    Args:
        evaluate_rows: like `uncounted`, for parameters (k, d) and their rows (k,) among the m.
    """

    def __init__(
        self,
        evaluate: Callable[[Tensor], Any],
        aside: Aside,
        evaluate_rows: Callable[[Tensor, Tensor], Any],
        m: int,
        **options: Any,
    ) -> None:
        super().__init__(evaluate, aside, **options)
        self._evaluate_rows = evaluate_rows
        self._m = m
        self._served: set[int] = set()  # the rows that have had their first gradient, while others have not

    def __call__(self, x: Tensor) -> Tensor:
        return self._serve_all(x, is_gradient=True) if self._served else super().__call__(x)

    def loss(self, x: Tensor) -> Tensor:
        return self._serve_all(x, is_gradient=False) if self._served else super().loss(x)

    def record_pass(self, x: Tensor, rows: Collection[int]) -> None:
        if len(rows) == self._m and not self._served:
            super().record_pass(x, rows)
        elif self.needs_pass and (due := sorted({*rows} - self._served)):
            with keep_generators():
                self._evaluate_rows(x[due], torch.tensor(due, device="cpu"))
            self._note_served(due)

    def serve(self, x: Tensor, rows: list[int], is_gradient: bool) -> Tensor:
        """Return the gradients (k, d) or the losses (k,) of these rows at x (k, d). The caller counts them."""
        may_record = self._first and (is_gradient or self._reports_loss)
        records = [may_record and row not in self._served for row in rows]
        result = torch.empty_like(x) if is_gradient else x.new_empty(len(x))
        for is_recorded in set(records):
            part = [k for k, each in enumerate(records) if each == is_recorded]
            with contextlib.nullcontext() if is_recorded else self._aside():
                found = self._evaluate_rows(x[part], torch.tensor([rows[k] for k in part], device="cpu"))
            result[part] = self._get_gradient(found) if is_gradient else self._get_losses(found, x)
        if is_gradient and self._first:
            self._note_served(rows)
        return result

    def _serve_all(self, x: Tensor, is_gradient: bool) -> Tensor:
        rows = list(range(self._m))
        self.data.count(rows, torch.ones(self._m, dtype=torch.float64, device="cpu"), is_gradient)
        return self.serve(x, rows, is_gradient)

    def settle(self) -> None:
        super().settle()
        self._final |= self._served

    def _reopen(self, rows: list[int]) -> None:
        self._served = (self._served if self._first else set(range(self._m))) - {*rows}
        self._first = True

    def _note_served(self, rows: list[int]) -> None:
        self._served.update(rows)
        if len(self._served) == self._m:
            self._first = False
            self._served.clear()
