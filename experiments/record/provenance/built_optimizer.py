"""Describes the optimizer and the scheduler that a factory builds, which its config node does not show if it is a function."""

import contextlib
import copy
import inspect
from collections import Counter
from functools import partial
from typing import Any

import torch

from experiments.record.provenance.python_objects import describe_object
from experiments.record.provenance.settings import encode
from gossip.state._groups import release_tensor_rates
from gossip.state._options import get_options
from gossip.state.optimizer import split_made
from gossip.traffic.dry_run import keep_generators

_OFTEN_SWEPT = ("momentum", "weight_decay")  # listed at their defaults too, which a sweep over them often includes


def describe_built_optimizer(factory: Any) -> tuple[dict[str, Any] | None, bool]:
    """Return the config node of the torch optimizer that a factory builds, or None, and whether that node describes all of it.

    >>> describe_built_optimizer(lambda parameters: torch.optim.Adam(parameters, lr=0.5))
    ({'_target_': 'torch.optim.Adam', '_partial_': True, 'lr': 0.5, 'weight_decay': 0.0}, True)
    """
    with contextlib.suppress(Exception), keep_generators():  # the run reports a faulty factory
        node, other = (_describe_made(factory([torch.nn.Parameter(torch.zeros(1, size))])) for size in (1, 2))
        if node is not None and node == other:  # the options may depend on the number of parameters
            return node, "scheduler" not in node
    return None, False


def describe_any_optimizer(factory: Any) -> dict[str, Any] | None:
    """Return the class and the numeric options of an optimizer of any library, with its scheduler, or None if that fails."""
    with contextlib.suppress(Exception), keep_generators():  # the run reports a faulty factory
        optimizer, scheduler = split_made(factory([torch.nn.Parameter(torch.zeros(1, 1))]))
        if scheduler is not None:
            release_tensor_rates(optimizer)
        group = next(group for group in optimizer.param_groups if group["params"])  # it overrides the defaults
        options = {key: group[key] for key in optimizer.defaults}
        if options.get("lr") is not None:
            options["lr"] = float(group.get("initial_lr", group["lr"]))
        options = {key: value for key, value in options.items() if isinstance(value, int | float | tuple)}
        node = describe_object(partial(type(optimizer), **options))
        return node if scheduler is None else node | {"scheduler": _describe_scheduler(scheduler)}
    return None


def _describe_made(made: Any) -> dict[str, Any] | None:
    optimizer, scheduler = made if isinstance(made, tuple) else (made, None)
    if scheduler is not None:
        release_tensor_rates(optimizer)
    if not type(optimizer).__module__.startswith("torch.optim.") or len(optimizer.param_groups) > 1:
        return None
    if scheduler is None:
        return _describe_optimizer(optimizer)
    # A scheduler has wrapped `step`, which a copy leaves behind, and has already set the rate of the first step.
    [group] = optimizer.param_groups
    unscheduled = copy.copy(optimizer)
    unscheduled.param_groups = [group | {"lr": group.get("initial_lr", group["lr"])}]
    return _describe_optimizer(unscheduled) | {"scheduler": _describe_scheduler(scheduler)}


def _describe_optimizer(optimizer: torch.optim.Optimizer) -> dict[str, Any]:
    group = optimizer.param_groups[0]
    options = get_options(optimizer) | {name: float(group[name]) for name in _OFTEN_SWEPT if name in group}
    return describe_object(partial(type(optimizer), **encode(options)))  # a rate may be a tensor or from NumPy


def _describe_scheduler(scheduler: Any) -> dict[str, Any]:
    """Return a scheduler's class, and the numbers among its arguments that it keeps under their own names."""
    options: dict[str, Any] = {}
    for name in inspect.signature(type(scheduler)).parameters:
        value = getattr(scheduler, name, None)
        if isinstance(value, Counter):  # the milestones of MultiStepLR
            options[name] = sorted(value.elements())
        elif isinstance(value, int | float) and name != "last_epoch":
            options[name] = value
    return describe_object(partial(type(scheduler), **options))
