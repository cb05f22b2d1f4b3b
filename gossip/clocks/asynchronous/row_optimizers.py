"""An optimizer for each row, for workers that step at different times but share one learning-rate schedule."""

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from gossip.algorithm import Algorithm
from gossip.state.optimizer import LocalOptimizer, OptimizerFactory, RowOptimizer, advance_scheduler, end_of, steps_of


def is_outer_optimizer(optimizer: RowOptimizer, algorithm: Algorithm) -> bool:
    """Whether an optimizer is made from another option of the algorithm than `optimizer`. It then steps once a round."""
    is_option = any(optimizer.factory is option for option in vars(algorithm).values())
    return is_option and optimizer.factory is not getattr(algorithm, "optimizer", None)


class ScheduleTable:
    """The options that a scheduler sets at each of its steps, such as the learning rate, for lookups in any order.

    A schedule with an end, such as a cosine, stays at its final rate.
    """

    def __init__(self, factory: OptimizerFactory, like: Tensor) -> None:
        self._local = LocalOptimizer(factory, like[:1].clone(), probe=False)
        self._end = end_of(self._local.scheduler)
        self._options = [self._copy_options()]

    def options_at(self, step: int) -> dict[str, Any]:
        """The options of the parameter group after so many steps."""
        step = int(min(step, self._end))
        while len(self._options) <= step:
            advance_scheduler(self._local.scheduler, steps_of(self._local.scheduler) + 1)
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
    ...     rows.at(torch.tensor([row])).step(x, one)                                      # 1, then 1.5, and 1 again
    >>> x
    tensor([[-3.5000]])
    """

    def __init__(self, factory: OptimizerFactory, like: Tensor) -> None:
        super().__init__(factory, like[:1].clone(), probe=False)
        self.m, self._like = len(like), self._param.data
        tried = LocalOptimizer(factory, like[:1].clone(), probe=False)
        tried.step(torch.zeros_like(like[:1]), torch.zeros_like(like[:1]))
        self._blank = {name: torch.zeros_like(value) for name, value in tried.tensors.items()}
        self.alike = not self._blank and self.scheduler is None
        self.made = torch.zeros(self.m, dtype=torch.int64)  # steps, where they matter
        self.each = (
            [] if self.alike else [LocalOptimizer(factory, like[:1].clone(), probe=False) for _ in range(self.m)]
        )
        self._schedule = None if self.scheduler is None else ScheduleTable(factory, like)
        for one in self.each:
            one.scheduler = None

    def set_progress(self, rows: Sequence[int], steps: Sequence[int]) -> None:
        """Give each of these rows the learning rate that the schedule has after so many steps."""
        if self._schedule is not None:
            for row, step in zip(rows, steps):
                self.each[row].optimizer.param_groups[0].update(self._schedule.options_at(step))

    def at(self, rows: Tensor) -> "SomeRows":
        """The optimizer of these rows (k,), whose `step` takes as many."""
        return SomeRows(self, rows)

    @property
    def base_lr(self) -> float:
        """The learning rate of optimizers that treat all rows alike."""
        return LocalOptimizer.lr.fget(self)  # type: ignore[attr-defined]

    @property
    def lr(self) -> Any:
        """A number if all rows have the same, else (m, 1)."""
        return self.at(torch.arange(self.m)).lr

    def take(self, rows: Tensor) -> "RowOptimizers":
        """Those of some rows, with copies of their buffers."""
        new = RowOptimizers(self.factory, self._like.expand(len(rows), -1))
        new.load({name: value[rows] for name, value in self.tensors.items()}, self.plain)
        return new

    def step(self, x: Tensor, g: Tensor) -> None:
        """All rows step."""
        self.at(torch.arange(self.m)).step(x, g)

    def heal(self) -> None:
        for one in self.each:
            one.heal()

    def forget(self, rows: list[int] | slice | None = None) -> None:
        forgotten = torch.arange(self.m)[slice(None) if rows is None else rows]
        self.made[forgotten] = 0
        for row in forgotten.tolist() if self.each else ():
            self.each[row].forget()

    @property
    def tensors(self) -> dict[str, Tensor]:
        """Buffers of all rows by name, zero for one that has not stepped; and how often each has."""
        buffers = {"made": self.made}
        for name, blank in self._blank.items():
            own = [one.tensors.get(name, blank) for one in self.each]
            buffers[name] = torch.cat(own) if blank.ndim else torch.stack(own)
        return buffers

    def load(self, tensors: dict[str, Tensor], plain: dict[str, Any]) -> None:
        """Take over some or all buffers and step counts. Options that a scheduler sets stay as `set_progress` has left them."""
        if tensors.keys() != {"made", *self._blank}:
            tensors = self.tensors | tensors
        self.made = tensors["made"].cpu().clone()
        options = plain | {"scheduler": None}
        for i, one in enumerate(self.each):
            buffers = {k: (tensors[k][i : i + 1] if b.ndim else tensors[k][i]).clone() for k, b in self._blank.items()}
            one.load(buffers if self.made[i] else {}, options if self._schedule is None else one.plain)
        if self.alike:
            super().load({}, options)


class SomeRows(RowOptimizer):
    """The optimizers of some rows (k,).

    Attributes:
        factor: (k, 1), the weights of push-sum. If set, x / factor takes the step, as Adam's steps do not grow with g.
        scale: (k, 1). If set, each row moves so many times as far as its optimizer says.
    """

    factor: Tensor | None = None
    scale: Tensor | None = None

    def __init__(self, all: RowOptimizers, rows: Tensor) -> None:
        self.all, self.rows, self.factory = all, rows, all.factory

    def step(self, x: Tensor, g: Tensor) -> None:
        """One step of each of the rows x (k, d) along g, in place."""
        before = x if self.scale is None else x.clone()
        if self.factor is None:
            self._step(x, g)
        else:
            model = x / self.factor
            self._step(model, g)
            torch.mul(model, self.factor, out=x)
        if self.scale is not None:
            x.sub_(before).mul_(self.scale).add_(before)

    def _step(self, x: Tensor, g: Tensor) -> None:
        if self.all.alike:
            LocalOptimizer.step(self.all, x, g)
            return
        self.all.made[self.rows] += 1
        for place, row in enumerate(self.rows.tolist()):
            self.all.each[row].step(x[place : place + 1], g[place : place + 1])

    @property
    def lr(self) -> Any:
        """A number if all rows have the same, else (k, 1)."""
        return _common([self.all.each[row].lr for row in self.rows.tolist()]) if self.all.each else self.all.base_lr

    @property
    def tensors(self) -> dict[str, Tensor]:
        return {name: value[self.rows] for name, value in self.all.tensors.items()}

    @property
    def plain(self) -> dict[str, Any]:
        return self.all.plain

    def load(self, tensors: dict[str, Tensor], plain: dict[str, Any]) -> None:
        everything = self.all.tensors
        for name, value in tensors.items():
            everything[name][self.rows] = value
        self.all.load(everything, plain)

    def take(self, rows: Tensor) -> "SomeRows":
        return SomeRows(self.all, self.rows[rows])


def _common(rates: list[float]) -> Any:
    return rates[0] if len(set(rates)) <= 1 else torch.tensor(rates)[:, None]
