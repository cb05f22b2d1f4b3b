"""Warns of rates and weight decays that differ from a plain loop's, because a simulation shows a scheduler only one group."""

import contextlib
import logging
from collections.abc import Iterable
from typing import Any

from torch import Tensor, nn

from gossip.state.optimizer import OptimizerFactory, adapt_options, advance_scheduler, split_made
from gossip.state.python_state import is_from_library
from gossip.utils.caveat import Caveat
from gossip.utils.once import warn_once

log = logging.getLogger(__name__)
_STEPS = 16


def warn_of_scheduled_decay() -> None:
    text = (
        "The scheduler changes weight_decay, which a simulation follows only for an element-wise optimizer without exempt "
        "parameters. Keep the decay constant, or use one such as AdamW with decay_biases=true and decay_norms=true."
    )
    warn_once(log, Caveat(text, "the weight decay did not follow its schedule"))


def warn_of_lost_options(factory: OptimizerFactory, like: Tensor, axes: Iterable[int]) -> None:
    """Warn if the factory's scheduler changes the decay, or its groups' rates may not be fixed multiples of the first.

    The factory gets a small parameter for each number of `axes`.
    """
    with contextlib.suppress(Exception):  # the schedule has ended, or the run reports the error
        optimizer, scheduler = split_made(factory([nn.Parameter(like.new_ones([2] * count)) for count in axes]))
        adapt_options(optimizer, like, scheduler)
        groups = optimizer.param_groups
        decays = [group.get("weight_decay") for group in groups]
        if scheduler is not None or not groups[0]["lr"]:
            _warn_of_unequal_rates(groups)
        if scheduler is None or (len(groups) == 1 and is_from_library(scheduler)):
            return
        for step in range(1, _STEPS):
            advance_scheduler(scheduler, step)
            _warn_of_unequal_rates(groups)
            if decays != [group.get("weight_decay") for group in groups]:
                warn_of_scheduled_decay()


def _warn_of_unequal_rates(groups: list[dict[str, Any]]) -> None:
    if any(group["lr"] != groups[0]["lr"] for group in groups if group["params"]):
        text = (
            "The learning rates of all parameter groups follow that of the first group, in fixed ratios. That equals a plain "
            "loop only if the first rate is not 0, and a scheduler scales all rates alike, without a floor such as eta_min."
        )
        warn_once(log, Caveat(text, "all learning rates followed the first parameter group"))
