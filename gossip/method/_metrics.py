"""Calls the `metrics` and `state_metrics` of a `Method`, and keeps the placeholders of its variables from them."""

import logging
import math
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from gossip._method_hooks import get_usage
from gossip._utils.once import warn_once
from gossip.network.network import Network
from gossip.state.metrics import check_names
from gossip.state.optimizer import LocalOptimizer

log = logging.getLogger("gossip")


class _NotStarted(Exception):
    """A metric has read a variable before `start` has given it its value."""


class _Placeholders:
    def __getattr__(self, name: str) -> Tensor:
        raise _NotStarted

    def __getitem__(self, index: int) -> Tensor:
        raise _NotStarted

    def __len__(self) -> int:
        raise _NotStarted


class _AllWorkers:
    """The `s` of `metrics`. Only the variables that it reads are gathered, as copies."""

    def __init__(self, state: Any, net: Network, has_placeholders: bool) -> None:
        self._rows = {"x": state.x, **state.variables._asdict()}
        self._net = net
        self._has_placeholders = has_placeholders
        self._is_gathering = False

    def __getattr__(self, name: str) -> Tensor:
        if name not in self._rows:
            raise AttributeError(f"s.{name} is no variable. There are {', '.join(f's.{key}' for key in self._rows)}.")
        if self._has_placeholders and name != "x":
            raise _NotStarted
        self._is_gathering = True
        rows = self._net.gather(self._rows[name])
        self._is_gathering = False
        vars(self)[name] = rows[getattr(self._net, "honest", slice(None))].clone()
        return vars(self)[name]


def _has_placeholders(method: Any, state: Any) -> bool:
    return get_usage(method).has_placeholders and not state.steps.all()


def call_state_metrics(method: Any, state: Any) -> Any:
    """Return the method's `state_metrics`, or no values if they need variables that `start` has yet to compute.

    Under `wrap` they are then NaN, as a loop may read their keys in every report.
    """
    shown = state._replace(variables=_Placeholders()) if _has_placeholders(method, state) else state
    try:
        return method.state_metrics(shown)
    except _NotStarted:
        return {} if isinstance(state.opt, LocalOptimizer) else dict.fromkeys(method.state_metrics(state), math.nan)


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
    s = _AllWorkers(state, net, _has_placeholders(method, state))
    try:
        return _as_numbers(method.metrics(s))
    except _NotStarted:
        return {}
    except Exception as error:  # it may be a helper of another meaning, and the training does not need it
        if s._is_gathering:  # another process has failed
            raise
        usage.has_failed_metrics = True
        text = f"{type(method).__name__}.metrics(s) is no longer called, because it has raised {error!r:.300}."
        warn_once(log, f"{text} If it is not meant to return a dict of numbers for the record, rename it.", usage)
        return {}


def _as_numbers(given: Mapping[str, Any]) -> dict[str, float]:
    check_names(given, "metrics", "s.x.norm(dim=1).mean()")
    for name, value in given.items():
        if math.prod(shape := tuple(getattr(value, "shape", ()))) != 1:
            raise ValueError(f"{name} has the shape {shape}. Reduce it to one number, as with .mean().")
    return {name: float(value.item() if hasattr(value, "item") else value) for name, value in given.items()}
