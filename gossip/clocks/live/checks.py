"""Checks of the arguments of a live run."""

from gossip.network.pair_weight import PAIR_WEIGHT
from graphs import Incompatible, Schedule, Topology, from_edges


def check_arguments(topology: Topology, rank: int, drop: float) -> None:
    """Raise an error unless the topology is undirected and connected, and `rank` and `drop` are in range."""
    if topology.directed:
        raise Incompatible(
            "The live clock got a directed topology, but both ends of an edge must send to each other. Add the reverse of "
            "each edge."
        )
    if not topology.connected:
        raise Incompatible(
            f"The live clock needs a connected topology, got one with {len(topology.components)} components. Add edges between "
            "them."
        )
    if not 0 <= rank < topology.n:
        raise ValueError(f"rank must be one of the topology's workers 0…{topology.n - 1}, got {rank}.")
    if not 0 <= drop < 1:
        raise ValueError(f"drop must be a probability in [0, 1), got {drop!r}.")


def edges_of(schedule: Schedule) -> Topology:
    """Return the undirected graph of a schedule. Raise `Incompatible` unless the schedule is static and symmetric."""
    for name in ("static", "symmetric"):
        if (violation := schedule.offence(name)) is not None:
            raise Incompatible(
                f"The live clock needs a mixing matrix that is {name}, but {violation}. It uses only the edges, always with the "
                f"weight {PAIR_WEIGHT:g}. Pass an undirected topology."
            )
    W = schedule(0)
    sparse = W if W.is_sparse else W.to_sparse_coo()
    rows, columns = sparse.coalesce().indices().tolist()
    return from_edges([(i, j) for i, j in zip(rows, columns) if i < j], n=schedule.n)
