"""Checks of the arguments of a live run."""

from graphs import Incompatible, Schedule, Topology, from_edges


def check_arguments(topology: Topology, rank: int, drop: float) -> None:
    """Refuse arguments with which no live run can start."""
    if topology.directed:
        raise Incompatible(
            "The live clock got a directed topology. Both ends of an edge average, so each needs its reverse. Add the reverse of "
            "each edge."
        )
    if not topology.connected:
        raise Incompatible(
            f"The live clock got a topology of {len(topology.components)} parts. Workers of different parts "
            "never exchange. Add edges."
        )
    if not 0 <= rank < topology.n:
        raise ValueError(
            f"rank {rank} is outside 0…{topology.n - 1}. These are the workers of the topology. Give each process one of them."
        )
    if not 0 <= drop < 1:
        raise ValueError(
            f"drop={drop!r} is not in [0, 1). It is the probability that an exchange is lost. Give 0.1, say."
        )


def edges_of(schedule: Schedule) -> Topology:
    """The undirected graph of a fixed symmetric W."""
    for name in ("static", "symmetric"):
        if (offence := schedule.offence(name)) is not None:
            raise Incompatible(
                f"The live clock takes the edges of one W that is {name}, and {offence}. The weights are always ½. Pass an "
                "undirected topology."
            )
    W = schedule(0)
    i, j = (W if W.is_sparse else W.to_sparse_coo()).coalesce().indices().tolist()
    return from_edges([(a, b) for a, b in zip(i, j) if a < b], n=schedule.n)
