"""Checks the parameter groups of an optimizer factory."""

import contextlib
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from torch import Tensor, nn

from gossip.state.python_state import is_from_library


class IgnoredParameters(ValueError):
    """An optimizer does not hold the parameters that its factory was given."""


def _make(factory: Callable[..., Any], tensors: Sequence[Tensor]) -> Any:
    return _build(factory, [nn.Parameter(tensor.detach().clone()) for tensor in tensors])


def _build(factory: Callable[..., Any], parameters: list[Tensor]) -> Any:
    made = factory(parameters)
    if isinstance(made, tuple):
        release_tensor_rates(made[0])
        return made[0]
    return made


def make_parameters(like: Tensor, shapes: Iterable[Sequence[int]]) -> list[Tensor]:
    """Return parameters for a look at what a factory makes. They take no memory."""
    return [nn.Parameter(like.new_ones(()).expand(tuple(shape))) for shape in shapes]


def makes_groups(factory: Callable[..., Any], like: Tensor, shapes: Sequence[Sequence[int]]) -> bool:
    """Return whether a factory makes several groups for these shapes, a matrix and a vector. It may leave out an empty group."""
    for trial in ([*shapes, (2, 3), (3,)], [(2, 3)]):
        with contextlib.suppress(Exception):  # it may accept only one tensor
            return len(_build(factory, make_parameters(like, trial)).param_groups) > 1
    return False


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
            "Simulated workers do not use your model's own parameters. Build the optimizer from the factory's argument."
        )


def drop_empty_groups(optimizer: Any) -> None:
    """Leave one of torch's optimizers only the group with the rows. A user's optimizer may rely on its other groups."""
    if is_from_library(optimizer) and (used := [group for group in optimizer.param_groups if group["params"]]):
        optimizer.param_groups = used
