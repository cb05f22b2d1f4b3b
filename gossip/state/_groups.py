"""Checks the parameter groups of an optimizer factory, which gets all parameters of a model as one tensor."""

import contextlib
import logging
from collections.abc import Callable, Sequence
from typing import Any

from torch import Tensor, nn

from gossip._caveat import Caveat
from gossip._once import warn_once
from gossip.state.python_state import is_from_library

log = logging.getLogger(__name__)

_REMEDY = (
    "Pass the factory's argument as one group. To exempt parameters from weight decay, set decay_biases=false and "
    "decay_norms=false. To give the matrices other options, use gossip.state.by_shape.ByShape."
)


class IgnoredParameters(ValueError):
    """An optimizer does not hold the parameters that its factory was given."""


def check_parameters(optimizer: Any, given: Sequence[Tensor]) -> None:
    """Raise `IgnoredParameters` unless the optimizer holds any of the given tensors, or copies such as master weights."""
    held = [p for group in optimizer.param_groups for p in group["params"]]
    is_model = len(held) != len(given) and all(isinstance(p, nn.Parameter) for p in held)
    may_be_copies = not is_model and sum(p.numel() for p in held) == sum(p.numel() for p in given)
    if not may_be_copies and set(map(id, held)).isdisjoint(map(id, given)):
        raise IgnoredParameters(
            f"{type(optimizer).__name__} does not hold the parameters that its factory was given, so it would train nothing. "
            f"Simulated workers do not use your model's own parameters. {_REMEDY}"
        )


def drop_empty_groups(optimizer: Any) -> None:
    """Leave one of torch's optimizers only the group with the rows. A user's optimizer may rely on its other groups."""
    if is_from_library(optimizer) and (used := [group for group in optimizer.param_groups if group["params"]]):
        optimizer.param_groups = used


def warn_of_groups(factory: Callable[..., Any], matrix: Tensor) -> None:
    """Log a caveat if the factory makes several groups for a matrix and a vector."""
    with contextlib.suppress(Exception):  # it may accept only one tensor
        given = [nn.Parameter(matrix.clone()), nn.Parameter(matrix[0].clone())]
        made = factory(list(given))
        optimizer = made[0] if isinstance(made, tuple) else made
        check_parameters(optimizer, given)
        if len(optimizer.param_groups) > 1:
            text = (
                "The optimizer has several parameter groups, but a simulation gives it all parameters as one matrix, so one "
                f"group's options apply to all of them, including the biases. {_REMEDY}"
            )
            warn_once(log, Caveat(text, "one of the optimizer's parameter groups got all parameters"))
