"""The network, optimizers and watch that an algorithm gets in a trial round. What varies becomes a table, or is declined."""

import copy
from collections.abc import Callable
from functools import cache, lru_cache, partial
from typing import Any, NoReturn, cast

import torch
from torch import Tensor
from torch.optim.lr_scheduler import LambdaLR, LRScheduler

from gossip import rng
from gossip.network.meter import Meter
from gossip.network.network import Network
from gossip.network.routing import Edges
from gossip.replay.limits import Declined
from gossip.replay.tape import Table, Tape
from gossip.replay.varying import ROUND, Varying
from gossip.state.optimizer import LocalOptimizer, _has_plain_step
from gossip.utils.recording import TAPE
from graphs import Schedule


class RecordingNetwork(Network):
    """A network whose round, keys and coin come from tables, and whose meter cannot be read."""

    def __init__(self, schedule: Schedule, seed: int) -> None:
        super().__init__(schedule, seed=seed)
        self.meter = UnreadMeter(self.n)
        self._get_key_table = cache(self._make_key_table)  # the paths of a run share their tables
        self._toss = Varying(self._list_tosses)

    def begin(self, round: int) -> None:
        super().begin(round)
        self.round = cast("int", ROUND)

    def keys(self, shared: bool = False) -> Tensor:
        self._draws += 1
        return cast("Tape", TAPE.get()).feed(self._get_key_table(self._draws, shared))

    def coin(self, p: float) -> bool:
        return bool(self._toss < p)

    def _make_key_table(self, draw: int, shared: bool) -> Table:
        def table(first: int, count: int) -> Tensor:
            workers = torch.full_like(self.workers, -1) if shared else self.workers
            return rng.key(self.seed, "network", torch.arange(first, first + count)[:, None], draw, workers)

        return table

    def _list_tosses(self, first: int, count: int) -> list[float]:
        return rng.uniform(rng.key(self.seed, "coin", torch.arange(first, first + count)), 1)[:, 0].tolist()


class UnreadMeter(Meter):
    """A meter that only keeps a log."""

    def record(self, edges: Edges, bits: int, messages: int = 1) -> None:
        if self.log is not None:
            self.log.append((edges, bits, messages))

    def add(self, edges: Edges, bits: int, messages: int) -> None:
        """Count nothing. The `log` has the messages."""

    def _flush_pending(self) -> NoReturn:  # every count is read through this method
        raise Declined("the algorithm reads net.meter")


class WatchLog:
    """Replaces an algorithm's `LagWatch`, which would count the trials. It keeps the last arguments of each `observe`."""

    def __init__(self) -> None:
        self.calls: list[tuple[str, float]] = []

    def observe(self, algorithm: object, state: object, net: Network, lag: str = "lag", moved: float = 0.0) -> None:
        self.calls.append((lag, float(moved)))


class Twin(LocalOptimizer):
    """An optimizer with the buffers of another, and with copies of its options and of its scheduler."""

    def __init__(self, original: LocalOptimizer) -> None:
        # A script may steer the last optimizer that its factory has made. So only hooks, which cannot be copied, need a new one.
        if _has_plain_step(original.optimizer) and isinstance(original.scheduler, LRScheduler | None):
            super().__init__(partial(_copy_optimizer, original), original._param.data, probe=False)
        else:
            super().__init__(original.factory, original._param.data, probe=False)
            self.load(original.tensors, copy.deepcopy(original.plain))
        self.last_tick = original.last_tick
        self._original = original

    def step(self, x: Tensor, g: Tensor) -> None:
        super().step(x, g)
        self._original._stepped_by_algorithm = True  # compiled rounds never call it


def _copy_optimizer(original: LocalOptimizer, params: Any) -> Any:
    """Return an SGD with the options and buffers of `original`, and a copy of its scheduler."""
    optimizer = torch.optim.SGD(params)
    if original.scheduler is not None:
        LambdaLR(optimizer, lambda step: 1.0)  # a scheduler warns unless one has wrapped the optimizer's step
    (group,) = optimizer.param_groups
    group.update(copy.deepcopy(original.plain["group"]))
    optimizer.state[group["params"][0]] = original.tensors
    kept = {id(function): function for function in getattr(original.scheduler, "lr_lambdas", ())}
    return optimizer, copy.deepcopy(original.scheduler, kept | {id(original.optimizer): optimizer})


class RecordingOptimizer(Twin):
    """A twin whose scheduled options come from tables.

    Args:
        scheduled: the result of `tabulate_schedule`.

    Attributes:
        steps: the number of its steps in the round.
    """

    def __init__(self, original: LocalOptimizer, scheduled: dict[str, list[Varying]]) -> None:
        super().__init__(original)
        self.steps = 0
        self._scheduled = scheduled
        self._group = self.optimizer.param_groups[0]
        self.scheduler: Any = _UnreadScheduler() if scheduled else None
        self._set_options()

    def step(self, x: Tensor, g: Tensor) -> None:
        if self._holds_schedule:  # a `Method` sets the options of its step, and restores them
            super().step(x, g)
            return
        self.check_options()
        scheduler = self.scheduler
        self.scheduler = None
        super().step(x, g)
        self.scheduler = scheduler
        self._leave_out_step()

    def _leave_out_step(self) -> None:
        self.steps += 1
        self._set_options()

    def _set_options(self) -> None:
        for name, values in self._scheduled.items():
            self._group[name] = values[min(self.steps, len(values) - 1)]
        self._options = dict(self._group)

    def check_options(self) -> None:
        """Decline if the algorithm has changed an option, such as the rate."""
        if any(value is not self._options.get(name) for name, value in self._group.items()):
            raise Declined("the algorithm changes an option of its optimizer")

    @property
    def lr(self) -> Any:
        return self._group["lr"] if self._scheduled else super().lr


class _UnreadScheduler:
    def __getattr__(self, name: str) -> NoReturn:
        raise Declined("the algorithm reads or steps its optimizer's scheduler")


def list_scheduled_options(optimizer: LocalOptimizer) -> tuple[str, ...]:
    """Return the options that the scheduler may change. `OneCycleLR` and `CyclicLR` also change the momentum."""
    if optimizer.scheduler is None:
        return ()
    return ("lr",) if type(optimizer.scheduler) is LambdaLR else ("lr", "momentum")


def get_constant_options(optimizer: LocalOptimizer) -> dict[str, Any]:
    """Return the options that a program holds as constants."""
    skipped = "params", *list_scheduled_options(optimizer)
    return {name: value for name, value in optimizer.optimizer.param_groups[0].items() if name not in skipped}


def tabulate_schedule(optimizer: LocalOptimizer, local_steps: int) -> dict[str, list[Varying]]:
    """Return each scheduled option after 0, 1, …, `local_steps` steps of a round. Tables must begin at the current round."""

    @lru_cache(1)
    def look_ahead(first: int, count: int) -> dict[str, list[float]]:
        return _look_ahead(optimizer, count * local_steps)

    def after(steps: int, name: str) -> Callable[[int, int], list[float]]:
        return lambda first, count: look_ahead(first, count)[name][steps::local_steps][:count]

    names = list_scheduled_options(optimizer)
    return {name: [Varying(after(steps, name)) for steps in range(local_steps + 1)] for name in names}


def _look_ahead(optimizer: LocalOptimizer, steps: int) -> dict[str, list[float]]:
    """Return the scheduled options now, and after each of the next `steps` steps."""
    scheduler = optimizer.scheduler
    if type(scheduler) is LambdaLR:  # it has a closed form, which is far faster than its steps
        (base,) = scheduler.base_lrs
        (factor,) = scheduler.lr_lambdas
        last = int(min(optimizer.ticks + steps, optimizer.last_tick))
        rates = [optimizer.lr, *(float(base * factor(tick)) for tick in range(optimizer.ticks + 1, last + 1))]
        return {"lr": rates + rates[-1:] * (steps + 1 - len(rates))}
    ahead = Twin(optimizer)
    vars(ahead.optimizer)["_opt_called"] = True  # a scheduler warns unless the optimizer has stepped first
    group = ahead.optimizer.param_groups[0]
    options = {name: [float(group[name])] for name in list_scheduled_options(optimizer)}
    for _ in range(steps):
        if ahead.scheduler is not None and ahead.ticks < ahead.last_tick:
            ahead.scheduler.step()
        for name, values in options.items():
            values.append(float(group[name]))
    if get_constant_options(ahead) != get_constant_options(optimizer):
        raise Declined("a scheduler changes more than the rate and the momentum")
    return options


def skip_steps(optimizer: LocalOptimizer, steps: int) -> None:
    """Advance the scheduler as `steps` steps of the optimizer would."""
    ticks = int(min(optimizer.ticks + steps, optimizer.last_tick))
    if type(optimizer.scheduler) is LambdaLR and ticks > optimizer.ticks:
        optimizer.scheduler.last_epoch = ticks - 1
    optimizer.catch_up(ticks)
