"""Finds the runs in which the optimizer's weight decay λ does not act like the term (λ/2)‖x‖² in each worker's loss."""

import logging
from typing import Any, Protocol, runtime_checkable

import torch

from gossip.algorithm import Algorithm
from gossip.clocks.asynchronous.options import Asynchronous, choose_exchange_kind
from gossip.clocks.simulated_live.clock import SimulatedLive
from gossip.run.used_mixing import Clock
from gossip.state.by_shape import bind_layout
from gossip.state.decay_parts import list_decays
from gossip.state.optimizer import LocalOptimizer
from gossip.utils.caveat import Caveat
from graphs import Schedule

log = logging.getLogger("gossip")
_REWEIGHTED = (
    "with reweight=True, the server multiplies each gradient by its worker's factor, but not the decay, so the model keeps "
    "moving if the workers' speeds differ. Put the penalty into the loss instead"
)


@runtime_checkable
class _ChangesDecay(Protocol):
    def _describe_decay(self, is_balanced: bool, is_weighed: bool) -> str:
        """Say what a decay that the optimizer adds to its input does in this algorithm, or return "" if it is an L2 penalty.

        Args:
            is_balanced: whether all exchanges are doubly stochastic.
            is_weighed: whether the clock multiplies each step by the worker's push-sum weight.
        """
        ...


def find_decays(algorithm: Algorithm) -> list[tuple[float, bool | None]]:
    """Return `list_decays` of the algorithm's local optimizer."""
    factory = algorithm.get_optimizer()
    if factory is None:
        return []
    try:
        local = LocalOptimizer(bind_layout(factory, None), torch.zeros(1, 1), probe=False)
    except Exception:  # a factory that is written for one model's rows must not fail for the sake of a note
        return []
    return list(list_decays(local.optimizer))


def describe_other_decay(
    algorithm: Algorithm, schedule: Schedule, clock: Clock, optimizer: torch.optim.Optimizer | None = None
) -> str:
    """Return a caveat if the algorithm changes the meaning of a coupled weight decay, or else "".

    `optimizer` is that of a user's loop, which replaces the algorithm's own.

    >>> import functools, gossip, graphs
    >>> algorithm = gossip.MomentumTracking(functools.partial(torch.optim.SGD, weight_decay=0.5))
    >>> describe_other_decay(algorithm, graphs.as_schedule(graphs.ring(4)), None).caveat
    'the weight decay is not the given L2 penalty in this method'
    """
    is_reweighted = isinstance(clock, Asynchronous) and clock.reweight and choose_exchange_kind(algorithm) == "server"
    if not is_reweighted and not isinstance(algorithm, _ChangesDecay):
        return ""
    decays = find_decays(algorithm) if optimizer is None else list_decays(optimizer)
    coupled = [decay for decay, is_coupled in decays if is_coupled is not False]
    if not coupled:
        return ""
    meaning = _REWEIGHTED if is_reweighted else _ask_algorithm(algorithm, schedule, clock)
    if not meaning:
        return ""
    text = (
        f"weight_decay={max(coupled):g} is not the penalty (λ/2)‖x‖² in {type(algorithm).__name__}: {meaning}. "
        "evaluate_objective still counts it as that penalty, so its gradient norm may not reach 0"
    )
    return Caveat(text, "the weight decay is not the given L2 penalty in this method")


def _ask_algorithm(algorithm: Any, schedule: Schedule, clock: Clock) -> str:
    is_weighed = False
    if clock == "live" or isinstance(clock, SimulatedLive):
        is_balanced = True
    elif not isinstance(clock, Asynchronous):
        is_balanced = schedule.doubly_stochastic
    elif choose_exchange_kind(algorithm) == "push":
        is_balanced = clock._always_synchronous and schedule.doubly_stochastic
        is_weighed = clock.weigh and not is_balanced
    else:
        is_balanced = not clock._mixes_many or schedule.doubly_stochastic
    return algorithm._describe_decay(is_balanced, is_weighed)


def warn_of_other_decay(
    algorithm: Algorithm, schedule: Schedule, clock: Clock, optimizer: torch.optim.Optimizer | None = None
) -> None:
    """Log the text of `describe_other_decay`."""
    if text := describe_other_decay(algorithm, schedule, clock, optimizer):
        log.warning("%s", text)
