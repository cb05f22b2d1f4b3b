"""The optimizer of the asynchronous parameter server."""

import logging
from functools import partial

from torch import Tensor

from gossip.state.decay_parts import list_decays, with_divided_decay
from gossip.state.optimizer import OptimizerFactory, _get_factory_name
from gossip.state.row_optimizers import RowOptimizers
from gossip.utils.caveat import Caveat
from gossip.utils.once import warn_once

log = logging.getLogger("gossip")


def make_server_optimizer(factory: OptimizerFactory, x: Tensor, n: int) -> RowOptimizers:
    """Return the optimizer of a server that steps along g/n, for which a decay that is added to g must be λ/n.

    A decoupled decay stays whole, because the steps of Adam and Muon do not shrink with the gradient.
    """
    optimizer = RowOptimizers(factory, x)
    decays = list(list_decays(optimizer.optimizer)) if n > 1 else []
    if unknown := [decay for decay, is_coupled in decays if is_coupled is None]:
        text = (
            f"The asynchronous parameter server divides each gradient by n={n}, but not weight_decay={unknown[0]:g}, because "
            f"{_get_factory_name(factory)} is not known to add it to the gradient. If it does, the decay acts {n} times too "
            "strongly. Put decoupled_weight_decay=False into its defaults if it does, and True if it does not."
        )
        warn_once(log, Caveat(text, "the server may have applied n times the weight decay"), about=optimizer)
    if any(is_coupled for _, is_coupled in decays):
        return RowOptimizers(partial(with_divided_decay, factory, n), x)
    return optimizer
