"""The network and the optimizers that an algorithm gets during a recording. What varies becomes a table, or a refusal."""

import copy
import operator
from collections.abc import Callable
from functools import cache, lru_cache
from itertools import repeat
from typing import Any, NoReturn, Protocol, runtime_checkable

import numpy as np
import torch
from torch import Tensor
from torch.optim.lr_scheduler import LambdaLR

from gossip import rng
from gossip._recording import TAPE
from gossip._replay.tape import Fed, Refused, Table
from gossip.network.meter import Meter
from gossip.network.network import Network
from gossip.state.optimizer import LocalOptimizer
from graphs import Schedule


@runtime_checkable
class Tabulated(Protocol):
    """A task whose gradient is a function of the models and of a table of random inputs."""

    def _can_tabulate(self) -> bool:
        """Return whether the other two methods give the result of `gradient`."""
        ...

    def _tabulate(self, first: int, count: int) -> Tensor:
        """Return the random inputs (count, …) of all workers in the steps from `first` on."""
        ...

    def _gradient_from(self, x: Tensor, inputs: Tensor, /) -> tuple[Tensor, Tensor]:
        """Return the gradients and the losses of all workers, by torch's operators alone."""
        ...


class Varying(Fed):
    """A number that is a function of the round, such as `net.round` or a scheduled rate.

    Arithmetic gives another such number, torch reads it from a table, and a branch on it becomes a condition of the path. It is
    no `float`, so no code can read its value unnoticed.

    >>> ((ROUND + 1) % 3 == 0).values(0, 4)
    [False, False, True, False]
    """

    def __init__(self, values: Callable[[int, int], list[Any]]) -> None:
        self.values = values

    def feed(self) -> Tensor:
        tape = TAPE.get()
        with tape.paused():
            kind = type(self.values(tape.round, 1)[0])
        return tape.feed(
            lambda first, count: torch.from_numpy(np.array(self.values(first, count)).astype(kind, casting="safe"))
        )

    def __bool__(self) -> bool:
        return bool(_apply(bool, self).feed())

    def __int__(self) -> int:
        return int(_apply(int, self).feed())

    __index__ = __int__

    def __float__(self) -> NoReturn:
        raise Refused("it converts the round or a scheduled rate to a float, as math.sqrt(t) does, unlike t ** 0.5")

    def __repr__(self) -> NoReturn:
        raise Refused("it converts the round or a scheduled rate to text")

    def __neg__(self) -> "Varying":
        return _apply(operator.neg, self)

    @staticmethod
    def _lift(function: Callable[[Any, Any], Any]) -> tuple[Any, Any]:
        return lambda self, other: _apply(function, self, other), lambda self, other: _apply(function, other, self)

    __add__, __radd__ = _lift(operator.add)
    __sub__, __rsub__ = _lift(operator.sub)
    __mul__, __rmul__ = _lift(operator.mul)
    __truediv__, __rtruediv__ = _lift(operator.truediv)
    __floordiv__, __rfloordiv__ = _lift(operator.floordiv)
    __mod__, __rmod__ = _lift(operator.mod)
    __pow__, __rpow__ = _lift(operator.pow)
    __lt__, __gt__ = _lift(operator.lt)
    __le__, __ge__ = _lift(operator.le)
    __eq__, __ne__ = _lift(operator.eq)[0], _lift(operator.ne)[0]
    __hash__: Any = None


def _apply(function: Callable[..., Any], *operands: Any) -> Any:
    if any(isinstance(x, Tensor) for x in operands):
        return function(*(x.feed() if isinstance(x, Varying) else x for x in operands))

    def values(first: int, count: int) -> list[Any]:
        return list(map(function, *(x.values(first, count) if isinstance(x, Varying) else repeat(x) for x in operands)))

    return Varying(values)


ROUND = Varying(lambda first, count: list(range(first, first + count)))


class RecordingNetwork(Network):
    """A network whose round, keys and coin come from tables, and whose meter cannot be read."""

    def __init__(self, schedule: Schedule, seed: int) -> None:
        super().__init__(schedule, seed=seed)
        self.meter = _UnreadMeter(self.n)
        self._keys = cache(self._tabulate_keys)  # the paths of a run share their tables
        self._toss = Varying(lru_cache(1)(self._list_tosses))

    def begin(self, round: int) -> None:
        super().begin(round)
        self.round: Any = ROUND

    def keys(self, shared: bool = False) -> Tensor:
        self._draws += 1
        return TAPE.get().feed(self._keys(self._draws, shared))

    def coin(self, p: float) -> bool:
        return bool(self._toss < p)

    def _tabulate_keys(self, draw: int, shared: bool) -> Table:
        def table(first: int, count: int) -> Tensor:
            workers = torch.full_like(self.workers, -1) if shared else self.workers
            return rng.key(self.seed, "network", torch.arange(first, first + count)[:, None], draw, workers)

        return table

    def _list_tosses(self, first: int, count: int) -> list[float]:
        return rng.uniform(rng.key(self.seed, "coin", torch.arange(first, first + count)), 1)[:, 0].tolist()


class _UnreadMeter(Meter):
    def add(self, edges: Any, bits: int, messages: int) -> None:
        """Count nothing. The `log` has the messages."""

    def _flush_pending(self) -> NoReturn:  # every count is read through this method
        raise Refused("it reads net.meter")


class Twin(LocalOptimizer):
    """An optimizer with the buffers of another, and with copies of its options and of its scheduler."""

    def __init__(self, original: LocalOptimizer) -> None:
        super().__init__(original.factory, original._param.data, probe=False)
        self.load(original.tensors, copy.deepcopy(original.plain))
        self.last_tick = original.last_tick


class RecordingOptimizer(Twin):
    """A twin whose scheduled rate comes from a table. `rates` has the rate after each number of `steps` in the round."""

    def __init__(self, original: LocalOptimizer, rates: list[Varying]) -> None:
        super().__init__(original)
        self.scheduler = None
        self.steps = 0
        self._rates = rates
        self._group = self.optimizer.param_groups[0]
        self._group["lr"] = rates[0] if rates else self._group["lr"]
        self._options = dict(self._group)

    def step(self, x: Tensor, g: Tensor) -> None:
        self.check_options()
        super().step(x, g)
        self.steps += 1
        if self._rates:
            self._group["lr"] = self._options["lr"] = self._rates[min(self.steps, len(self._rates) - 1)]

    def check_options(self) -> None:
        """Refuse if the algorithm has changed an option, such as the rate."""
        if any(value is not self._options.get(name) for name, value in self._group.items()):
            raise Refused("it changes an option of its optimizer")

    @property
    def lr(self) -> Any:
        return self._group["lr"]

    @property
    def ticks(self) -> int:
        if self._rates:
            raise Refused("it reads the number of its scheduler's steps")
        return 0


def tabulate_rates(optimizer: LocalOptimizer, local_steps: int) -> list[Varying]:
    """Return the rate after 0, 1, …, `local_steps` steps of a round. Its tables must begin at the run's current round."""

    @lru_cache(1)
    def look_ahead(first: int, count: int) -> list[float]:
        scheduler = optimizer.scheduler
        if optimizer.ticks != min(first * local_steps, optimizer.last_tick):
            raise Refused("a scheduler has not stepped once in each local step")
        ticks = [int(min(first * local_steps + k + 1, optimizer.last_tick)) for k in range(count * local_steps)]
        if type(scheduler) is LambdaLR:  # it has a closed form, which is far faster than its steps
            (base,), (factor,) = scheduler.base_lrs, scheduler.lr_lambdas
            return [optimizer.lr, *(float(base * factor(tick)) for tick in ticks)]
        ahead, rates, options = Twin(optimizer), [optimizer.lr], list_options(optimizer)
        vars(ahead.optimizer)["_opt_called"] = True  # a scheduler warns unless the optimizer has stepped first
        for tick in ticks:
            if ahead.scheduler is not None and ahead.ticks < tick:
                ahead.scheduler.step()
            rates.append(ahead.lr)
        if list_options(ahead) != options:
            raise Refused("a scheduler changes more than the rate")
        return rates

    def after(steps: int) -> Varying:
        return Varying(lambda first, count: look_ahead(first, count)[steps::local_steps][:count])

    return [] if optimizer.scheduler is None else [after(steps) for steps in range(local_steps + 1)]


def skip_steps(optimizer: LocalOptimizer, steps: int) -> None:
    """Advance the scheduler as `steps` steps of the optimizer would."""
    ticks = int(min(optimizer.ticks + steps, optimizer.last_tick))
    if type(optimizer.scheduler) is LambdaLR and ticks > optimizer.ticks:
        optimizer.scheduler.last_epoch = ticks - 1
    optimizer.catch_up(ticks)


def list_options(optimizer: LocalOptimizer) -> dict[str, Any]:
    """Return the options that a program holds as constants."""
    skipped = ("params",) if optimizer.scheduler is None else ("params", "lr")
    return {name: value for name, value in optimizer.optimizer.param_groups[0].items() if name not in skipped}
