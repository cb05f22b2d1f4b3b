"""A user's algorithm that chooses its own mixing matrix."""

from dataclasses import dataclass

import torch

import gossip
import graphs

OWN = f"algorithm={__file__}:Own"


class Router:
    def route(self, net):
        net.follow(graphs.one_peer_exponential(net.n)(net.round))


ROUTER = Router()


@dataclass(frozen=True)
class Own(gossip.DPSGD):
    """Reaches `net.follow` through a helper object, in every round but `graph_in`."""

    graph_in: int = -1
    reader: int = -1  # a worker that reads the graph
    nan_in: int = -1  # a seed that diverges in the first round

    def send(self, state, net):
        if net.round != self.graph_in:
            ROUTER.route(net)
        if self.reader in net.workers:
            net.schedule(net.round)
        net.send(state.x * torch.nan if net.seed == self.nan_in else state.x)
