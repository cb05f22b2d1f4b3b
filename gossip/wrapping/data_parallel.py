"""Finds DistributedDataParallel around a wrapped model. Within a node it is welcome; over the gossip workers it is a mistake."""

import gc

from torch import Tensor
from torch.nn.parallel import DistributedDataParallel

ALSO_AVERAGED = (
    "DistributedDataParallel (DDP) averages the gradients of the same ranks that gossip, so their models stay equal and gossip "
    "does nothing. Train the plain model. In a framework, use gossip.integrations.lightning.GossipStrategy, "
    "gossip.integrations.transformers.GossipTrainer or gossip.integrations.accelerate.prepare."
)


def holders(params: list[Tensor]) -> list[DistributedDataParallel]:
    """The DDP modules that hold some of these parameters.

    Frameworks hide that module from the user, and it leaves no mark on the parameters, so all objects are searched.
    """
    own = set(params)
    found = [thing for thing in gc.get_objects() if issubclass(type(thing), DistributedDataParallel)]
    return [module for module in found if hasattr(module, "reducer") and not own.isdisjoint(module.parameters())]
