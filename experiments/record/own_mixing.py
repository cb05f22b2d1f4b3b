"""Finds out whether a user's algorithm chooses its own W (`net.follow`) and leaves the graph of the run unused."""

import contextlib
import copy
import dataclasses
import inspect
import io
from collections.abc import Iterator
from types import CodeType
from typing import Any

import torch

from gossip.clocks.gradient import BatchGradient
from gossip.clocks.rounds import Rounds
from gossip.network.network import Network
from gossip.state.optimizer import sgd
from gossip.traffic.dry_run import dry_run
from graphs import Schedule

ROUNDS = 128  # of the trial
SMALL = 16  # parameters of its model
MOST_NUMBERS = 1 << 21  # of all models, if the algorithm needs the size of the real one


def has_own_mixing(algorithm: Any, schedule: Schedule, d: int = SMALL) -> bool:
    """Whether a user's algorithm calls `net.follow`, and never uses the schedule in a trial of `ROUNDS` rounds.

    This is a prediction. `compare` checks it on runs that differ in nothing but their graph.

    Args:
        d: the size of the model that the algorithm may be bound to.
    """
    if not _may_follow(type(algorithm)):
        return False
    sizes = [SMALL, d] if SMALL != d <= MOST_NUMBERS // schedule.n else [SMALL]
    for size in sizes:
        try:
            with dry_run(), contextlib.redirect_stdout(io.StringIO()):
                return _try(algorithm, schedule, size)
        except Exception:  # the run itself reports what is wrong with the algorithm
            continue
    return False


def _try(algorithm: Any, schedule: Schedule, d: int) -> bool:
    if dataclasses.is_dataclass(algorithm) and any(
        field.name == "optimizer" for field in dataclasses.fields(algorithm)
    ):
        algorithm = dataclasses.replace(algorithm, optimizer=sgd)  # that of `wrap` steps the user's model
    algorithm, net = copy.deepcopy(algorithm), Network(schedule)
    optima = torch.rand(schedule.n, d, generator=torch.Generator().manual_seed(0), device="cpu")
    rounds = Rounds(algorithm, net, algorithm.init(torch.ones_like(optima), net))
    for _ in range(ROUNDS):
        rounds.step(BatchGradient(lambda x: (x - optima, (x - optima).square().sum(1) / 2)))
        if rounds.used_graph:
            return False
    return rounds.used_own_links


def _may_follow(cls: type) -> bool:
    """Whether the user's methods of a class, or the functions that they name, have the word `follow`. No other is tried."""
    own = [base for base in cls.__mro__ if not base.__module__.startswith("gossip.")]
    pending, seen = [getattr(member, "__func__", member) for base in own for member in vars(base).values()], set()
    while pending:
        function = pending.pop()
        if inspect.isfunction(function) and function not in seen:
            seen.add(function)
            names = set(_list_names(function.__code__))
            if "follow" in names:
                return True
            pending += [function.__globals__.get(name) for name in names]
            pending.append(getattr(function, "__wrapped__", None))
    return False


def _list_names(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _list_names(constant)
