"""Averages over the ranks of a transport. Every rank must call these functions."""

from collections.abc import Callable, Mapping

import torch
from torch import Tensor

from gossip import devices
from gossip.network.transports.transport import Transport
from gossip.state import average


def average_ranks_(x: Tensor, weight: float | None, what: str, transport: Transport) -> float:
    """Overwrite x with its weighted mean, unless all weights are 0, and return their sum. For equal ones, all pass None."""
    if weight is None:
        transport.sum_(x, what).div_(transport.size)
        return transport.size
    # The values and the weights share one sum, as a recovery between two sums would change which workers count.
    row = torch.cat((x.flatten() * weight if weight else torch.zeros_like(x).flatten(), x.new_full((1,), weight)))
    count = float(transport.sum_(row, what)[-1])
    if count:
        x.copy_(row[:-1].view_as(x)).div_(count)
    return count


@torch.no_grad()
def average_buffers_(
    buffers: Mapping[str, Tensor], transport: Transport, mean: Callable[[Tensor], Tensor], counts: bool = True
) -> list[str]:
    """Overwrite the buffers with their averages, and return those that are left out only because of other ranks.

    Args:
        mean: returns the mean of a tensor over the workers.
        counts: whether this worker has a weight in that mean.
    """
    own = average.describe(buffers.items(), counts=counts)
    plan = average.agree(transport.gather(own, "average_model: compare the buffers"))
    averages = average.average(plan, lambda pack: mean(devices.widen(pack(buffers))))
    for name, value in averages.items():
        buffers[name].copy_(value)
    return [name for name in own if name not in averages]
