"""Time-varying graphs from stacks of adjacency matrices."""

from collections.abc import Callable
from typing import Any

from graphs.io.convert import as_topology
from graphs.io.stored_weights import WeightsByRound
from graphs.mixing.given_weights import given
from graphs.mixing.schedules import Schedule, as_schedule, cycle
from graphs.properties import Incompatible
from graphs.topology import Topology, checked_topology


def per_round(topology: Topology, rule: Callable[[Topology], Any] | None = None) -> Schedule:
    """Apply a weight rule to each graph of a stack, and use the results in turn: W(t) = rule(G[t mod k]).

    Args:
        topology: what `from_file` or `from_adjacency` has made of a stack (k, n, n). Any other topology is a stack of one.
        rule: turns a topology into a mixing matrix (n, n), such as `metropolis`. None takes the default of `as_schedule`.

    >>> import graphs
    >>> pairs = [[[0, 1, 0], [1, 0, 0], [0, 0, 0]], [[0, 0, 0], [0, 0, 1], [0, 1, 0]]]
    >>> graphs.per_round(graphs.from_adjacency(pairs), graphs.metropolis)(1).to_dense().tolist()
    [[1.0, 0.0, 0.0], [0.0, 0.5, 0.5], [0.0, 0.5, 0.5]]
    """
    topology = as_topology(topology)
    if not isinstance(topology, WeightsByRound) or rule is given:
        return as_schedule(rule(topology) if rule else checked_topology(topology, "per_round"))
    matrices = []
    for k, A in enumerate(topology.rounds):
        edges = A.indices()
        weights = None if bool((A.values() == 1).all()) else A
        graph = Topology(topology.n, edges[:, edges[0] != edges[1]], weights=weights)
        try:
            matrices.append(as_schedule(rule(graph) if rule else graph)(0))
        except Incompatible as error:
            raise Incompatible(f"Graph {k} of the stack: {error}") from None
    return cycle(matrices)
