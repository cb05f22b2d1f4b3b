"""What cannot run under the asynchronous clock, whatever the graph, and what two workers alone cannot do."""

import torch

from gossip.algorithm import Algorithm
from gossip.clocks.asynchronous.groups import Graph
from gossip.clocks.gradient import needs_lockstep
from gossip.compress.compressor import counting, made_of
from graphs import Incompatible, Topology, pairwise


def refuse_without_rounds(algorithm: Algorithm) -> None:
    """Raise `Incompatible` if an algorithm needs all workers at once, rounds, or an exchange after every step."""
    name = type(algorithm).__name__
    if algorithm.averages_all:
        raise Incompatible(
            f"{name} under the asynchronous clock. It averages over all workers, but here they never meet at once. Use "
            "clock=lockstep, or AllReduce, which becomes a parameter server."
        )
    if not algorithm.steps_locally:
        raise Incompatible(
            f"{name} {algorithm.one_step}. Under the asynchronous clock workers exchange more often than they step. Use "
            "clock=lockstep, or GradientTracking."
        )
    if algorithm.reevaluates:
        raise needs_lockstep(algorithm)
    if algorithm.follows_rounds:
        raise Incompatible(
            f"{name} under the asynchronous clock. With these options it sends other parts in other rounds, and here there are "
            "none. Use clock=lockstep, or options by which all rounds are alike."
        )
    if (found := counting(algorithm.get_compressor())) is not None:
        raise Incompatible(
            f"{type(found).__name__} under the asynchronous clock. The size of its messages depends on how many went before, "
            f"and two workers that meet have sent different numbers. Use {', '.join(map(repr, made_of(found)))} alone."
        )


def refuse_in_pairs(algorithm: Algorithm, graph: Graph) -> None:
    """Raise `Incompatible` if an algorithm with a check of its own refuses a schedule in which two workers meet at a time."""
    if type(algorithm).check is Algorithm.check or "static" in algorithm.requires:
        return
    edges = torch.tensor([(i, j) for i, peers in enumerate(graph.neighbours) for j in peers], dtype=torch.int64)
    try:
        algorithm.check(pairwise(Topology(graph.n, edges.view(-1, 2).T)))
    except Incompatible as reason:
        raise Incompatible(
            f"{type(algorithm).__name__} under the asynchronous clock, where two workers meet at a time. {reason} Or use "
            "clock=lockstep."
        ) from None


def refuse_in_groups(algorithm: Algorithm) -> None:
    """Raise `Incompatible` if an exchange needs a local step before it: a group's worker meets one outside without any."""
    if algorithm.needs_progress:
        raise Incompatible(
            f"{type(algorithm).__name__} under the asynchronous clock with groups. It needs local steps since the last exchange, "
            "and there are none when groups meet, so it would not be exact. Use GradientTracking, or groups=null."
        )
