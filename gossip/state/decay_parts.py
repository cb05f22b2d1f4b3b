"""Finds the weight decay in an optimizer, and divides it among several steps."""

from collections.abc import Iterable, Iterator
from typing import Any

from torch import Tensor, optim

from gossip.state.by_shape import RowsByShape
from gossip.state.decay import _Decay, _is_coupled
from gossip.state.optimizer import OptimizerFactory


def _list_parts(optimizer: optim.Optimizer) -> list[optim.Optimizer]:
    """Return the optimizers that take the steps: those inside a `ByShape`, or else the optimizer itself."""
    if not isinstance(optimizer, RowsByShape):
        return [optimizer]
    return [inner for part in optimizer._parts for each in part.optimizers for inner in _list_parts(each)]


def _get_hooks(optimizer: optim.Optimizer) -> dict[int, Any]:
    return getattr(optimizer, "_optimizer_step_pre_hooks", {})  # a wrapper such as Lookahead may lack them


def list_decays(optimizer: optim.Optimizer) -> Iterator[tuple[float, bool | None]]:
    """Yield each nonzero weight decay λ, and whether λx is added to the gradient, which is None if that is unknown.

    >>> import torch
    >>> [next(list_decays(make([torch.zeros(1)], weight_decay=0.5))) for make in (optim.SGD, optim.AdamW)]
    [(0.5, True), (0.5, False)]
    """
    for part in _list_parts(optimizer):
        masked = [float(hook.decay) for hook in _get_hooks(part).values() if isinstance(hook, _Decay)]
        for group in part.param_groups:
            if group["params"] and group.get("weight_decay"):
                yield float(group["weight_decay"]), _is_coupled(part, group)
            yield from ((decay, _is_coupled(part, group) is not False) for decay in masked)


def with_divided_decay(factory: OptimizerFactory, n: int, params: Iterable[Tensor]) -> Any:
    """Make an optimizer that adds λx/n to each gradient instead of λx. Any other kind of decay is left as it is."""
    made = factory(params)
    for part in _list_parts(made[0] if isinstance(made, tuple) else made):
        if not any(is_coupled for _, is_coupled in list_decays(part)):
            continue
        hooks = _get_hooks(part)
        for key, hook in hooks.items():
            if isinstance(hook, _Decay):
                hooks[key] = _Decay(hook.mask, hook.decay / n, hook.decoupled)
        division = _Division(n)
        part.register_step_pre_hook(division.divide)
        part.register_step_post_hook(division.restore)
    return made


class _Division:
    """Hooks that divide the weight decay only during a step, so that checkpoints and schedulers see the given value."""

    def __init__(self, n: int) -> None:
        self._n = n
        self._given: list[tuple[dict[str, Any], float]] = []

    def divide(self, optimizer: optim.Optimizer, args: Any, kwargs: Any) -> None:
        if self._given:  # a subclass's step has called that of its base, which runs the hooks again
            return
        self._given = [
            (group, group["weight_decay"]) for group in optimizer.param_groups if _is_coupled(optimizer, group)
        ]
        for group, decay in self._given:
            group["weight_decay"] = decay / self._n

    def restore(self, optimizer: optim.Optimizer, args: Any, kwargs: Any) -> None:
        for group, decay in self._given:
            group["weight_decay"] = decay
        self._given = []
