"""An optimizer for each row, for workers that step at different times but share one learning-rate schedule."""

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from gossip.clocks.reweighting import scale_step_
from gossip.state.optimizer import (
    LocalOptimizer,
    OptimizerFactory,
    RowOptimizer,
    advance_scheduler,
    count_scheduler_steps,
    get_final_step,
)


class ScheduleTable:
    """The options that a scheduler sets at each of its steps, such as the learning rate, for lookups in any order.

    A schedule with an end, such as a cosine, stays at its final rate.
    """

    def __init__(self, factory: OptimizerFactory, like: Tensor) -> None:
        self._local = LocalOptimizer(factory, like[:1].clone(), probe=False)
        self._end = get_final_step(self._local.scheduler)
        self._options = [self._copy_options()]

    def get_options(self, step: int) -> dict[str, Any]:
        """The options of the parameter group after so many steps."""
        step = int(min(step, self._end))
        while len(self._options) <= step:
            advance_scheduler(self._local.scheduler, count_scheduler_steps(self._local.scheduler) + 1)
            self._options.append(self._copy_options())
        return self._options[step]

    def _copy_options(self) -> dict[str, Any]:
        options = self._local.optimizer.param_groups[0].items()
        return {key: value.clone() if isinstance(value, Tensor) else value for key, value in options if key != "params"}


class RowOptimizers(LocalOptimizer):
    """An optimizer of its own for each row, with its own buffers and step count.

    A row's steps do not advance the schedule: `set_progress` does. Otherwise fast workers would end their decay early, and a
    straggler would train on alone. An optimizer without buffers and schedule steps any rows in one call.

    Args:
        factory: makes an optimizer from parameters.
        like: the rows (m, d).

    >>> rows = RowOptimizers(lambda p: torch.optim.SGD(p, lr=1.0, momentum=0.5), torch.zeros(2, 1))
    >>> x, one = torch.zeros(1, 1), torch.ones(1, 1)
    >>> for row in (0, 0, 1):
    ...     rows.select_rows(torch.tensor([row])).step(x, one)                                      # 1, then 1.5, and 1 again
    >>> x
    tensor([[-3.5000]])
    """

    def __init__(self, factory: OptimizerFactory, like: Tensor) -> None:
        super().__init__(factory, like[:1].clone(), probe=False)
        self.m, self._like = len(like), self._param.data
        trial = LocalOptimizer(factory, like[:1].clone(), probe=False)
        trial.step(torch.zeros_like(like[:1]), torch.zeros_like(like[:1]))
        self._zero_buffers = {name: torch.zeros_like(value) for name, value in trial.tensors.items()}
        self.is_stateless = not self._zero_buffers and self.scheduler is None
        self.step_counts = torch.zeros(self.m, dtype=torch.int64)  # only counted if there is a state
        self.per_row: list[LocalOptimizer] = []
        if not self.is_stateless:
            self.per_row = [LocalOptimizer(factory, like[:1].clone(), probe=False) for _ in range(self.m)]
        self._schedule = None if self.scheduler is None else ScheduleTable(factory, like)
        for optimizer in self.per_row:
            optimizer.scheduler = None

    def set_progress(self, rows: Sequence[int], steps: Sequence[int]) -> None:
        """Give each of these rows the learning rate that the schedule has after so many steps."""
        if self._schedule is not None:
            for row, step in zip(rows, steps):
                self.per_row[row].optimizer.param_groups[0].update(self._schedule.get_options(step))

    def select_rows(self, rows: Tensor) -> "SelectedOptimizers":
        """The optimizer of these rows (k,), whose `step` takes as many."""
        return SelectedOptimizers(self, rows)

    @property
    def base_lr(self) -> float:
        """The learning rate of optimizers that treat all rows alike."""
        return LocalOptimizer.lr.fget(self)  # type: ignore[attr-defined]

    @property
    def lr(self) -> Any:
        """A number if all rows have the same, else (m, 1)."""
        return self.select_rows(torch.arange(self.m)).lr

    def take(self, rows: Tensor) -> "RowOptimizers":
        """Those of some rows, with copies of their buffers."""
        new = RowOptimizers(self.factory, self._like.expand(len(rows), -1))
        new.load({name: value[rows] for name, value in self.tensors.items()}, self.plain)
        return new

    def step(self, x: Tensor, g: Tensor) -> None:
        """All rows step."""
        self.select_rows(torch.arange(self.m)).step(x, g)

    def reset_nonfinite(self) -> None:
        for optimizer in self.per_row:
            optimizer.reset_nonfinite()

    def forget(self, rows: list[int] | slice | None = None) -> None:
        forgotten = torch.arange(self.m)[slice(None) if rows is None else rows]
        self.step_counts[forgotten] = 0
        if not self.is_stateless:
            for row in forgotten.tolist():
                self.per_row[row].forget()

    @property
    def tensors(self) -> dict[str, Tensor]:
        """Buffers of all rows by name, zero for one that has not stepped; and as "made" how often each has."""
        buffers = {"made": self.step_counts}
        for name, blank in self._zero_buffers.items():
            own = [optimizer.tensors.get(name, blank) for optimizer in self.per_row]
            buffers[name] = torch.cat(own) if blank.ndim else torch.stack(own)
        return buffers

    def load(self, tensors: dict[str, Tensor], plain: dict[str, Any]) -> None:
        """Take over some or all buffers and step counts. Options that a scheduler sets stay as `set_progress` has left them."""
        if tensors.keys() != {"made", *self._zero_buffers}:
            tensors = self.tensors | tensors
        self.step_counts = tensors["made"].cpu().clone()
        options = plain | {"scheduler": None}
        for i, optimizer in enumerate(self.per_row):
            buffers = {}
            if self.step_counts[i]:  # else its first step makes them
                buffers = {
                    name: tensors[name][i].reshape(zero.shape).clone() for name, zero in self._zero_buffers.items()
                }
            optimizer.load(buffers, options if self._schedule is None else optimizer.plain)
        if self.is_stateless:
            super().load({}, options)


class SelectedOptimizers(RowOptimizer):
    """The optimizers of some rows (k,).

    Attributes:
        push_sum_weights: (k, 1), w. If set, x / w takes the step, as Adam's steps do not grow with g.
        scales: (k, 1). If set, each row moves so many times as far as its optimizer says.
    """

    push_sum_weights: Tensor | None = None
    scales: Tensor | None = None

    def __init__(self, owner: RowOptimizers, rows: Tensor) -> None:
        self.owner, self.rows, self.factory = owner, rows, owner.factory

    def step(self, x: Tensor, g: Tensor) -> None:
        """One step of each of the rows x (k, d) along g, in place."""
        before = x if self.scales is None else x.clone()
        if self.push_sum_weights is None:
            self._step_each_row(x, g)
        else:
            model = x / self.push_sum_weights
            self._step_each_row(model, g)
            torch.mul(model, self.push_sum_weights, out=x)
        if self.scales is not None:
            scale_step_(x, before, self.scales)

    def _step_each_row(self, x: Tensor, g: Tensor) -> None:
        if self.owner.is_stateless:
            LocalOptimizer.step(self.owner, x, g)
            return
        self.owner.step_counts[self.rows] += 1
        for index, row in enumerate(self.rows.tolist()):
            self.owner.per_row[row].step(x[index : index + 1], g[index : index + 1])

    @property
    def lr(self) -> Any:
        """A number if all rows have the same, else (k, 1)."""
        if self.owner.is_stateless or not len(self.rows):
            return self.owner.base_lr
        rates = [self.owner.per_row[row].lr for row in self.rows.tolist()]
        return rates[0] if len(set(rates)) == 1 else torch.tensor(rates)[:, None]

    @property
    def tensors(self) -> dict[str, Tensor]:
        return {name: value[self.rows] for name, value in self.owner.tensors.items()}

    @property
    def plain(self) -> dict[str, Any]:
        return self.owner.plain

    def load(self, tensors: dict[str, Tensor], plain: dict[str, Any]) -> None:
        everything = self.owner.tensors
        for name, value in tensors.items():
            everything[name][self.rows] = value
        self.owner.load(everything, plain)

    def take(self, rows: Tensor) -> "SelectedOptimizers":
        return SelectedOptimizers(self.owner, self.rows[rows])
