"""Checks that reject algorithms and compressors that cannot run under the asynchronous clock."""

from gossip.algorithm import Algorithm
from gossip.clocks.asynchronous.groups import Graph
from gossip.clocks.gradient import needs_lockstep
from gossip.compress.compressor import counting, made_of
from gossip.method_hooks import refuse_method
from graphs import Incompatible, pairwise


def refuse_without_rounds(algorithm: Algorithm) -> None:
    """Raise `Incompatible` if an algorithm needs all workers at once, rounds, or an exchange after every step."""
    refuse_method(algorithm, "asynchronous")
    name = type(algorithm).__name__
    if algorithm.averages_all:
        raise Incompatible(
            f"{name} cannot run under the asynchronous clock, because it averages over all workers at once. Use "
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
            f"{name} cannot run under the asynchronous clock with these options, because what it sends depends on the number of "
            "the round. Use clock=lockstep, or options with which all rounds are alike."
        )
    if (found := counting(algorithm.get_compressor())) is not None:
        raise Incompatible(
            f"{type(found).__name__} cannot run under the asynchronous clock, because the size of its messages depends on how "
            f"many were sent before, which differs between workers. Use {', '.join(map(repr, made_of(found)))} alone."
        )


def refuse_in_pairs(algorithm: Algorithm, graph: Graph) -> None:
    """Raise `Incompatible` if the algorithm overrides `check`, and that method rejects pairwise averaging on the graph."""
    if type(algorithm).check is Algorithm.check or "static" in algorithm.requires:
        return
    try:
        algorithm.check(pairwise(graph.topology))
    except Incompatible as reason:
        raise Incompatible(
            f"{type(algorithm).__name__} cannot run under the asynchronous clock, where two workers meet at a time. {reason} Or "
            "use clock=lockstep."
        ) from None


def refuse_in_groups(algorithm: Algorithm) -> None:
    """Raise `Incompatible` if the algorithm needs a local step before each exchange. Exchanges between groups have none."""
    if algorithm.needs_progress:
        raise Incompatible(
            f"{type(algorithm).__name__} cannot run under the asynchronous clock with groups. It is exact only if a local step "
            "precedes each exchange, and exchanges between groups have none. Use GradientTracking, or groups=null."
        )
