"""One description for the ways to train on several ranks: torch's DDP with or without its PowerSGD hook, and `gossip.wrap`."""

from typing import Any, NamedTuple

import torch
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook

import gossip
import graphs


class Method(NamedTuple):
    """An algorithm on a ring with the options of `wrap`. Without one it is DDP, with a hook if `powersgd_rank` is set."""

    name: str
    algorithm: gossip.Algorithm | None = None
    local_steps: int = 1
    overlap: bool = False
    powersgd_rank: int = 0


DDP = Method("torch: DDP")
POWERSGD_HOOK = Method("torch: PowerSGD hook, rank 4", powersgd_rank=4)


def distribute(
    method: Method, model: nn.Module, optimizer: torch.optim.Optimizer, transport: gossip.Transport
) -> tuple[nn.Module, Any]:
    """The module and the optimizer that run a method. The models must be equal already, as they are not broadcast."""
    if method.algorithm is not None:
        return model, gossip.wrap(
            optimizer,
            method.algorithm,
            graphs.ring(transport.size),
            transport=transport,
            local_steps=method.local_steps,
            overlap=method.overlap,
            broadcast=False,
        )
    # With several buckets, the hook can deadlock over gloo.
    bucket_mb = 10_000 if method.powersgd_rank else None
    ddp = nn.parallel.DistributedDataParallel(
        model, init_sync=False, gradient_as_bucket_view=True, bucket_cap_mb=bucket_mb
    )
    if method.powersgd_rank:
        state = powerSGD_hook.PowerSGDState(None, method.powersgd_rank, start_powerSGD_iter=2)
        ddp.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    return ddp, optimizer
