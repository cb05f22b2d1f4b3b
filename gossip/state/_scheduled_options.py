"""Lets a scheduler set the options of several parameter groups, although a simulation stores and tabulates only one."""

import contextlib
from collections.abc import Iterator, MutableMapping
from typing import Any

from torch import Tensor, nn

from gossip.state.optimizer import OptimizerFactory, adapt_options, advance_scheduler, split_made

_STEPS = 16


class FurtherGroup(MutableMapping[str, Any]):
    """A parameter group whose options are entries of another one, under keys such as "lr of group 1"."""

    def __init__(self, store: dict[str, Any], number: int) -> None:
        self._store = store
        self._suffix = f" of group {number}"

    def __getitem__(self, name: str) -> Any:
        return [] if name == "params" else self._store[name + self._suffix]

    def __setitem__(self, name: str, value: Any) -> None:
        self._store[name + self._suffix] = value

    def __delitem__(self, name: str) -> None:
        del self._store[name + self._suffix]

    def __iter__(self) -> Iterator[str]:
        return iter([key.removesuffix(self._suffix) for key in self._store if key.endswith(self._suffix)])

    def __len__(self) -> int:
        return sum(1 for _ in self)


def schedules_decay(factory: OptimizerFactory, like: Tensor) -> bool:
    """Return whether the factory's scheduler changes the weight decay in its first steps."""
    with contextlib.suppress(Exception):  # the schedule has ended, or the run reports the error
        optimizer, scheduler = split_made(factory([nn.Parameter(like.new_ones(2, 2))]))
        adapt_options(optimizer, like, scheduler)
        groups = optimizer.param_groups
        decays = [group.get("weight_decay") for group in groups]
        for step in range(1, _STEPS) if scheduler is not None else ():
            advance_scheduler(scheduler, step)
            if decays != [group.get("weight_decay") for group in groups]:
                return True
    return False
