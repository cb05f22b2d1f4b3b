"""A warning for algorithms whose momentum or correction does not follow a falling learning rate."""

import logging
from typing import Protocol, runtime_checkable

from torch import Tensor

from gossip.algorithm import Algorithm, State
from gossip.utils.caveat import Caveat
from gossip.utils.once import warn_once

log = logging.getLogger("gossip")


@runtime_checkable
class _KeepsSteps(Protocol):
    def _describe_falling_rate(self) -> str:
        """Say what a falling learning rate does to the algorithm, or return "" if it does no harm."""
        ...


class RateWatch:
    """Logs one warning when the learning rate of a step is below half of the largest so far, if that harms the algorithm.

    Attributes:
        is_watching: whether the warning may still come.
    """

    def __init__(self, algorithm: Algorithm) -> None:
        self._name = type(algorithm).__name__
        self._remedy = f"use {self._name}(rescale=True), or algorithm.rescale=true in a command"
        self._effect = ""
        if isinstance(algorithm, _KeepsSteps):
            self._effect = algorithm._describe_falling_rate()
        self._peak = 0.0
        self.is_watching = bool(self._effect)

    def before_step(self, state: State) -> None:
        """Observe the rate of the local step that the state's optimizer is about to take."""
        if not self.is_watching:
            return
        try:
            rate = state.opt.lr
        except AttributeError, KeyError, TypeError:  # a subclass's own state, or an optimizer without a rate
            self.is_watching = False
            return
        self.observe(float(rate.max()) if isinstance(rate, Tensor) else rate)

    def observe(self, rate: float) -> None:
        """Observe the rate of the next local step."""
        self._peak = max(self._peak, rate)
        if self.is_watching and rate < self._peak / 2:
            self.is_watching = False
            text = (
                f"The learning rate of {self._name} has fallen below half of its peak, but {self._effect}. To let it follow "
                f"the rate, {self._remedy}."
            )
            warn_once(log, Caveat(text, "the learning rate fell without algorithm.rescale=true"), about=self)
