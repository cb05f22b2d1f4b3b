"""Calls the `metrics` and `state_metrics` of a `Method`, and keeps the placeholders of its variables from them."""

import logging
import math
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from gossip.method_hooks import MISSED, get_usage
from gossip.network.network import Network
from gossip.state.contributors import Contributors, find_attackers
from gossip.state.metrics import check_names
from gossip.state.optimizer import LocalOptimizer
from gossip.utils.once import warn_once

log = logging.getLogger("gossip")


class NotStarted(Exception):
    """A value is needed that only the real `start` can give."""


class _Placeholder(Tensor):
    """A made-up value. Torch gives its class to every result, also to one that loses the NaN, such as a comparison."""

    def item(self) -> Any:
        return math.nan

    __float__ = __int__ = __bool__ = item  # the last two raise TypeError


def fill_with_nan(answer: Any) -> Any:
    """Return NaN in the shape of a tensor or of each in a tuple. Raise `NotStarted` for anything but floats."""
    if isinstance(answer, tuple):
        return tuple(map(fill_with_nan, answer))
    if not (isinstance(answer, Tensor) and answer.is_floating_point()):
        raise NotStarted
    return answer * math.nan


class _AllWorkers:
    """The `s` of `metrics`. Only the variables that it reads are gathered, as copies."""

    def __init__(self, state: Any, net: Network, placeholders: frozenset[str]) -> None:
        self._rows = {"x": state.x, **state.variables._asdict()}
        self._net = net
        self._placeholders = placeholders
        self._is_gathering = False

    def __getattr__(self, name: str) -> Tensor:
        if name not in self._rows:
            raise AttributeError(f"s.{name} is no variable. There are {', '.join(f's.{key}' for key in self._rows)}.")
        if name in self._placeholders:
            raise NotStarted
        self._is_gathering = True
        rows = self._net.gather(self._rows[name])
        self._is_gathering = False
        vars(self)[name] = rows[Contributors(range(len(rows)), attackers=find_attackers(self._net)).evaluated]
        return vars(self)[name]


def _list_placeholders(method: Any, state: Any) -> frozenset[str]:
    names = get_usage(method).placeholders
    return names if names and not (state.steps % MISSED).all() else frozenset()


def call_state_metrics(method: Any, state: Any) -> Any:
    """Return the method's `state_metrics`, without the values that need variables that `start` has yet to compute.

    Under `wrap` these are NaN, as a loop may read their keys in every report.
    """
    if not (names := _list_placeholders(method, state)):
        return method.state_metrics(state)
    is_simulated = isinstance(state.opt, LocalOptimizer)
    marked = {}
    for name in names:
        rows = getattr(state.variables, name)
        marked[name] = (rows * math.nan if rows.is_floating_point() else rows).as_subclass(_Placeholder)
    try:
        given = method.state_metrics(state._replace(variables=state.variables._replace(**marked)))
        known = {key: value for key, value in given.items() if not _is_made_up(value)}
    except Exception:  # it needs real numbers. If it has a mistake, the next evaluation raises
        given = {} if is_simulated else method.state_metrics(state)
        known = {}
    return known if is_simulated else dict.fromkeys(given, math.nan) | known


def _is_made_up(value: Any) -> bool:
    return isinstance(value, _Placeholder) or bool(torch.as_tensor(value).isnan().any())


@torch.no_grad()
def call_metrics(method: Any, state: Any, net: Network) -> dict[str, float]:
    """Return the method's `metrics`, if it has any. Every process must call this."""
    usage = get_usage(method)
    is_option = "metrics" in vars(method)
    if is_option or not callable(getattr(type(method), "metrics", None)):
        return {}
    # A worker that has returned knows of no earlier error, and must not gather the variables alone.
    if net.transport is not None and not net.placement.alone:
        usage.has_failed_metrics = any(net.transport.gather(usage.has_failed_metrics, "gather the method's metrics"))
    if usage.has_failed_metrics:
        return {}
    s = _AllWorkers(state, net, _list_placeholders(method, state))
    try:
        return _as_numbers(method.metrics(s))
    except NotStarted:
        return {}
    except Exception as error:  # the training does not need it
        if s._is_gathering:  # another process has failed
            raise
        usage.has_failed_metrics = True
        text = f"{type(method).__name__}.metrics(s) is no longer called, because it has raised {error!r:.300}."
        warn_once(log, text, usage)
        return {}


def _as_numbers(given: Mapping[str, Any]) -> dict[str, float]:
    check_names(given, "metrics", "s.x.norm(dim=1).mean()")
    for name, value in given.items():
        if math.prod(shape := tuple(getattr(value, "shape", ()))) != 1:
            raise ValueError(f"{name} has the shape {shape}. Reduce it to one number, as with .mean().")
    return {name: float(value.item() if hasattr(value, "item") else value) for name, value in given.items()}
