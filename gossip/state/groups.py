"""Checks the parameter groups of an optimizer factory, which gets all parameters of a model as one tensor."""

import contextlib
import logging
from collections.abc import Callable, Sequence
from typing import Any

from torch import Tensor, nn

from gossip.state.python_state import is_from_library
from gossip.utils.caveat import Caveat
from gossip.utils.once import warn_once

log = logging.getLogger(__name__)

_REMEDY = (
    "the factory's argument as one group. To exempt parameters from weight decay, set decay_biases=false and "
    "decay_norms=false. To give the matrices other options, use gossip.state.by_shape.ByShape."
)


class IgnoredParameters(ValueError):
    """An optimizer does not hold the parameters that its factory was given."""


def _make(factory: Callable[..., Any], tensors: Sequence[Tensor]) -> Any:
    made = factory([nn.Parameter(tensor.detach().clone()) for tensor in tensors])
    if isinstance(made, tuple):
        release_tensor_rates(made[0])
        return made[0]
    return made


def release_tensor_rates(optimizer: Any) -> None:
    """Give an optimizer copies of the rates that are tensors, which a scheduler changes in place.

    The user and all optimizers of a factory share the original. If a scheduler has already lowered it, it is restored.
    """
    for group in optimizer.param_groups:
        if isinstance(shared := group.get("lr"), Tensor):
            group["lr"] = shared.clone()
            shared.detach().fill_(group.get("initial_lr", group["lr"]))


def _get_held(optimizer: Any) -> set[Tensor]:
    return {p for group in optimizer.param_groups for p in group.get("params", ())}


def check_parameters(factory: Callable[..., Any], optimizer: Any, given: Sequence[Tensor]) -> None:
    """Raise `IgnoredParameters` if the factory's optimizers hold the same tensors, whatever it is given.

    Copies of the given tensors, such as master weights, are new in each call.
    """
    held = _get_held(optimizer)
    may_ignore = held.isdisjoint(given) if held else is_from_library(optimizer)
    if may_ignore and held == _get_held(_make(factory, given)):
        raise IgnoredParameters(
            f"{type(optimizer).__name__} does not hold the parameters that its factory was given, so it would train nothing. "
            f"Simulated workers do not use your model's own parameters. Pass {_REMEDY}"
        )


def drop_empty_groups(optimizer: Any) -> None:
    """Leave one of torch's optimizers only the group with the rows. A user's optimizer may rely on its other groups."""
    if is_from_library(optimizer) and (used := [group for group in optimizer.param_groups if group["params"]]):
        optimizer.param_groups = used


def warn_of_groups(factory: Callable[..., Any], matrix: Tensor) -> None:
    """Log a caveat if the factory makes several groups for a matrix and a vector."""
    with contextlib.suppress(Exception):  # it may accept only one tensor
        if len(_make(factory, [matrix, matrix[0]]).param_groups) > 1:
            text = (
                "The optimizer has several parameter groups, but a simulation gives it all parameters as one matrix, so one "
                "group's options apply to all of them, including the biases. To keep the groups, set row_wise = False on the "
                f"factory, which is slower. Or pass {_REMEDY}"
            )
            warn_once(log, Caveat(text, "one of the optimizer's parameter groups got all parameters"))
