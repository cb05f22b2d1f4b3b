"""Finds the schedules and weights that a run cannot use. Workers that exchange in pairs use only the edges."""

import logging
from typing import Literal

import graphs
from gossip.algorithm import Algorithm
from gossip.clocks.asynchronous.options import Asynchronous, choose_exchange_kind
from gossip.network.pair_weight import PAIR_WEIGHT
from graphs import Schedule
from graphs.analysis.pair_averaging import union_graph

log = logging.getLogger("gossip")
Clock = Asynchronous | Literal["live", "lockstep"] | None


def describe_unused_mixing(algorithm: Algorithm, schedule: Schedule, clock: Clock) -> str:
    """Say what a run ignores of a time-varying schedule, of other than default weights or of the clock, or return "".

    >>> import gossip
    >>> describe_unused_mixing(gossip.DPSGD(), graphs.every(8, graphs.ring(4)), Asynchronous())[:39]
    'only the edges of the schedule are used'
    """
    modes = _list_modes(algorithm, clock)
    if not modes:
        options = ("interval", "geometric", "adapt_first", "wait")
        if unused := [f"clock.{name}" for name in options if getattr(clock, name) != getattr(Asynchronous, name)]:
            verb = "has" if len(unused) == 1 else "have"
            return f"{' and '.join(unused)} {verb} no effect, as each worker sends every gradient to a parameter server"
    if "hybrid" in modes and "synchronous" not in modes and not schedule.static:
        return (
            "the schedule does not vary over time under this clock: groups always mix by the weights of its first round, and "
            "between groups only its edges are used"
        )
    if find_used_schedule(algorithm, schedule, clock) is schedule:
        return ""
    if modes != {"asynchronous"}:
        return "the mixing weights have no effect, as this method uses only the graph's edges"
    if schedule.static:
        return (
            "the mixing weights have no effect on the exchanges: asynchronous workers exchange in pairs with the weight "
            f"{PAIR_WEIGHT:g}, so only the graph's edges are used"
        )
    return (
        "only the edges of the schedule are used, all of them at all times, because asynchronous workers exchange in pairs and "
        "have no rounds. To lose messages, use faults=drop (gossip.faults.Drop). To exchange less often, use local_steps"
    )


def warn_of_unused_mixing(algorithm: Algorithm, schedule: Schedule, clock: Clock) -> None:
    """Log the text of `describe_unused_mixing`. It is no Python warning, as the run is correct."""
    if text := describe_unused_mixing(algorithm, schedule, clock):
        log.warning("%s: %s.", type(algorithm).__name__, text)


def find_used_schedule(algorithm: Algorithm, schedule: Schedule, clock: Clock) -> Schedule:
    """Return the schedule's edges with their default weights if a run uses nothing else of it, and otherwise `schedule` itself.

    The default weights are those of `graphs.metropolis`, or of `graphs.push` if the edges are directed.
    """
    if _list_modes(algorithm, clock) != {"asynchronous"} and not (algorithm._uses_only_edges() and schedule.static):
        return schedule
    topology = union_graph(schedule)
    if not topology.messages:
        return schedule
    default = graphs.push(topology) if topology.directed else graphs.metropolis(topology)
    if schedule.static:
        difference = schedule(0).cpu().double().to_sparse_coo() - default.to_sparse_coo()
        if bool((difference.coalesce().values().abs() < 1e-6).all()):
            return schedule
    return graphs.static(default)


def are_weights_checked(algorithm: Algorithm, clock: Clock) -> bool:
    """Return whether a run gives its weights to the algorithm's `check`, as all do but simulated exchanges in pairs."""
    if isinstance(clock, Asynchronous):
        return clock._mixes_many
    return clock == "live" or algorithm.needs_asynchronous_clock is not True


def _list_modes(algorithm: Algorithm, clock: Clock) -> set[str]:
    """Return the modes in which the workers may gossip. A parameter server has none."""
    if not isinstance(clock, Asynchronous):
        return {"asynchronous" if clock == "live" or algorithm.needs_asynchronous_clock is True else "synchronous"}
    if choose_exchange_kind(algorithm) == "server":
        return set()
    return {clock.mode(0, 0.0, ""), *(mode for _, mode in clock.phases)}
