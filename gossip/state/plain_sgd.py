"""Tells plain SGD from other optimizers, for the methods whose formulas assume the step −η g."""

import inspect
import math

import torch

from gossip.state.by_parameter import RowsByParameter
from gossip.state.decay_parts import _list_parts


def _describe_other_step(optimizer: torch.optim.Optimizer) -> str:
    """Say how the optimizer's step differs from −η g with one η, or return ""."""
    parts = _list_parts(optimizer) if isinstance(optimizer, RowsByParameter) else [optimizer]
    for part in parts:
        if inspect.unwrap(type(part).step) is not inspect.unwrap(torch.optim.SGD.step):
            return type(part).__name__
    groups = [group for part in parts for group in part.param_groups]
    for group in groups:
        if group["momentum"]:
            return f"momentum={group['momentum']} (OneCycleLR and CyclicLR set one unless cycle_momentum=False)"
    for group in groups[1:]:
        if group["params"] and not math.isclose(group["lr"], groups[0]["lr"]):
            return f"the learning rates {groups[0]['lr']:g} and {group['lr']:g}"
    return ""
