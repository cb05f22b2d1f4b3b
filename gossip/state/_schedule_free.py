"""Optimizers with `train()` and `eval()`, which switch the parameters between two sets of weights."""

import logging
from collections.abc import Callable
from typing import Any

from gossip.utils.caveat import Caveat
from gossip.utils.once import warn_once

log = logging.getLogger(__name__)


def is_schedule_free(optimizer: Any) -> bool:
    """Return whether an optimizer has a training mode and an evaluation mode."""
    return callable(getattr(optimizer, "train", None)) and callable(getattr(optimizer, "eval", None))


def start_training(optimizer: Any) -> None:
    """Call `train()` of a new schedule-free optimizer that begins in evaluation mode, where it refuses to step."""
    if is_schedule_free(optimizer):
        modes = [each.get("train_mode") for each in (vars(optimizer), *optimizer.param_groups)]
        if False in modes:
            optimizer.train()


def check_training_mode(optimizer: Any, about: object, is_accepted: Callable[[], bool]) -> None:
    """Refuse a schedule-free optimizer, as a simulation evaluates other weights than its paper does, unless that is accepted."""
    if not is_schedule_free(optimizer):
        return
    text = (
        f"{type(optimizer).__name__} is a schedule-free optimizer, but the run never calls its eval(). It tests and "
        "returns the weights of training mode, so its results differ from those of a loop that calls eval()."
    )
    if not is_accepted():
        raise ValueError(f"{text} Use gossip.wrap in your own loop, or set force=true to accept those weights.")
    warn_once(log, Caveat(text, "the results are those of the optimizer's training mode, without eval()"), about)
