"""Warns if a run has not used the link that `gossip.links.slow` has slowed, so that its factor changes nothing."""

import logging

import torch

from gossip.cost.model import Cost
from gossip.faults import Faults
from gossip.network.network import Network
from gossip.utils.caveat import Caveat


def warn_of_unused_slow_link(cost: Cost | None, faults: Faults | None, net: Network) -> None:
    """Warn at rank 0 if the meter has no message on the slow link. Every process must call this, after the last round."""
    link = None if cost is None else getattr(cost.links, "_slow_link", None)
    if link is None or (faults is not None and (faults.kills or faults.changes(float("inf")))):
        return  # after a failure, the meter lacks the earlier messages
    if cost is not None and cost.average == "server":  # which is timed by the worst link
        return
    i, j = link
    is_used = not net.meter.edges.keys().isdisjoint([(i, j), (j, i)])
    if not net.gather(torch.full((len(net.workers),), is_used)).any() and net.placement.rank == 0:
        text = f"No message has used the slow link between workers {i} and {j}. Choose another one with the option between."
        logging.getLogger("gossip").warning(Caveat(text, "no message has used the slow link"))
