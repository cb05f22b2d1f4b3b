"""The weights that a topology keeps from its source, for `graphs.given`."""

import logging
from collections.abc import Sequence
from dataclasses import dataclass, field

import torch
from torch import Tensor

from graphs.mixing.balance import ROUNDING, measure_sums
from graphs.properties import DUST, entries, matrix
from graphs.topology import Topology

log = logging.getLogger(__name__)
UNREAD = "_unread_weights"


@dataclass(frozen=True, eq=False, repr=False)
class WeightsByRound(Topology):
    """The union of the graphs in a stack of matrices. `rounds` holds the sparse matrices, and `weights` their mean."""

    rounds: tuple[Tensor, ...] = field(kw_only=True)

    @classmethod
    def of(cls, edge_index: Tensor, rounds: Sequence[Tensor]) -> "WeightsByRound":
        """Build it from the edges of all rounds, and the sparse matrix (n, n) of each."""
        rows, columns, values = map(torch.cat, zip(*map(entries, rounds)))
        n = len(rounds[0])
        return cls(n, edge_index, weights=matrix(rows, columns, values / len(rounds), n), rounds=tuple(rounds))

    def _note_use(self, rule: str) -> None:
        if rule == "given" or not rule.isidentifier():  # an analysis, such as "the Laplacian"
            return
        if any(int((rows != columns).sum()) < self.messages for rows, columns, _ in map(entries, self.rounds)):
            log.warning(
                "The topology is a stack of %d graphs, but every round uses their union. To apply the weight rule to each "
                "graph in turn, set schedule=per_round, or pass graphs.per_round(topology, rule).",
                len(self.rounds),
            )


def list_stored_weights(topology: Topology) -> list[Tensor]:
    """Return the matrices that a topology has kept from its source: none, one, or one for each round."""
    if isinstance(topology, WeightsByRound):
        return list(topology.rounds)
    return [] if topology.weights is None else [topology.weights]


def orient_by_weights(topology: Topology, W: Tensor) -> Tensor:
    """Return the `edge_index` along which W sends: the topology's, or its reverse if that was read from W's entries."""
    rows, columns, _ = entries(W)
    used = (columns * topology.n + rows)[rows != columns]
    forward = torch.isin(used, topology.source * topology.n + topology.target).all()
    backward = torch.isin(used, topology.target * topology.n + topology.source).all()
    return topology.edge_index.flip(0) if backward and not forward else topology.edge_index


def reverses_links(topology: Topology) -> bool:
    """Return whether the topology was read from a directed mixing matrix, whose messages run against its edges."""
    W = topology.weights
    if W is None or not topology.directed or min(measure_sums(W)) > ROUNDING + DUST:
        return False
    return not torch.equal(orient_by_weights(topology, W), topology.edge_index)


def refuse_reversed_links(topology: Topology) -> None:
    """Raise ValueError if a weight rule would turn the links of a mixing matrix around."""
    if reverses_links(topology):
        raise ValueError(
            "The topology is from a directed mixing matrix, whose entry [i, j] means that j sends to i, but a weight rule "
            "would reverse these links. Use weights=given or graphs.given(topology), or give the rule W.T != 0 without its "
            "diagonal. If i sends to j, pass W != 0, or read the file with adjacency=True."
        )


def note_unread_weights(topology: Topology, reason: str) -> Topology:
    """Make a new topology remember why the weights of its source were not read, for the error of `given`. Return it."""
    if reason:
        vars(topology)[UNREAD] = reason
    return topology
