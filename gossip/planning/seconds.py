"""The seconds of a round of an algorithm, from the bytes of its messages and the cost model."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from gossip.algorithm import Algorithm
from gossip.caching import cache_by_value
from gossip.cost.compute import Constant
from gossip.cost.model import Cost, hides_all_steps
from gossip.cost.timeline import Sent, Timeline, seconds_per_round
from gossip.network.paths import paths_of
from graphs import Schedule, Topology, as_schedule

ROUNDS = 12  # of the timeline


@dataclass(frozen=True)
class Profile:
    """What `plan` knows of a model besides its bytes.

    Attributes:
        itemsize: bytes of a number in a message that is not compressed.
        shapes: of the parameters; None for a square matrix.
        busy: by method, the seconds that a worker computes for an exchange with one neighbour, beyond those of D-PSGD.
        heterogeneity: the share of the gradients' variance that lies between workers; None if it is unknown.
    """

    itemsize: int = 4
    shapes: Sequence[Sequence[int]] | None = None
    busy: Mapping[str, float] = field(default_factory=dict)
    heterogeneity: float | None = None


class Timing(NamedTuple):
    """Seconds of the parts of a round.

    Attributes:
        step: the slowest worker's local step.
        first: a round of one step and the first message, with the one that is relayed after it.
        flight: these messages alone, which overlap can hide.
        rest: further messages and the processor's work, which overlap cannot hide.
    """

    step: float
    first: float
    flight: float
    rest: float

    def round(self, local_steps: int = 1, overlap: bool = False) -> float:
        """A whole round.

        >>> timing = Timing(step=3, first=8, flight=5, rest=1)
        >>> timing.round(), timing.round(overlap=True), timing.round(4), timing.round(4, overlap=True)
        (9, 6, 18, 13)
        """
        if overlap:
            return max(local_steps * self.step, self.flight) + self.rest
        return (local_steps - 1) * self.step + self.first + self.rest


def averages_whole(algorithm: Algorithm) -> bool:
    """Whether it takes an all-reduce. Rounded or compressed averages are a reduce-scatter and an all-gather instead."""
    return algorithm.averages_all and algorithm.get_message_dtype() is None and not algorithm.has_lossy_compressor()


def message_sizes(algorithm: Algorithm, n: int, bytes: float, profile: Profile) -> list[float]:
    """Bytes of the messages of a round, one after the other: to each neighbour, or of each tensor that is averaged."""
    shapes = None if profile.shapes is None else tuple(map(tuple, profile.shapes))
    return list(_record_sizes(algorithm, n, bytes, profile.itemsize, shapes))


@cache_by_value(256)  # a plan asks for each graph, and each answer takes some real exchanges
def _record_sizes(
    algorithm: Algorithm, n: int, bytes: float, itemsize: int, shapes: tuple[tuple[int, ...], ...] | None
) -> list[float]:
    return algorithm.estimate_message_bytes(n, bytes, itemsize, shapes)


def time_round(
    algorithm: Algorithm, mixing: Schedule | Topology, cost: Cost, sizes: Sequence[float], busy: float
) -> Timing:
    """The `Timing` of an algorithm with these `message_sizes`; `busy`: see `Profile`."""
    processing, cost = cost.processing, replace(cost, processing=0.0)  # once in a round, and not for each message
    schedule, idle = as_schedule(mixing), replace(cost, work=Constant(0.0))
    if algorithm.get_collective() == "graph" and not averages_whole(algorithm):
        step = float(cost.first_steps(schedule.n).max())
        first, flight = (_time_hops_along(each, schedule, sizes[0]) for each in (cost, idle))
        return Timing(step, first, flight, busy + processing)
    by = (algorithm.get_collective() or False) if averages_whole(algorithm) else False
    flights = {size: seconds_per_round(idle, schedule, size, ROUNDS, by) for size in set(sizes)}
    if algorithm.has_lossy_compressor() and not algorithm.averages_all:
        # It encodes one message, and decodes those of all neighbours.
        busy *= int((schedule(0).to_dense() != 0).sum(1).max()) / 2
    hidden = (
        2 if algorithm.averages_all and not averages_whole(algorithm) and hides_all_steps(cost) else 1
    )  # the all-gather
    relayed = sum(flights[size] for size in sizes[1:hidden])
    return Timing(
        step=float(cost.first_steps(schedule.n).max()),
        first=seconds_per_round(cost, schedule, sizes[0], ROUNDS, by) + relayed,
        flight=flights[sizes[0]] + relayed,
        rest=sum(flights[size] for size in sizes[hidden:]) + busy + processing,
    )


def _time_hops_along(cost: Cost, schedule: Schedule, segment: float) -> float:
    """Seconds of a round with a compressed average by "graph", in steady state."""
    timeline, ends = Timeline(cost, schedule.n), []
    first = Sent(segment, by="graph", segment=math.ceil(segment), paths=paths_of(schedule))
    for k in range(ROUNDS):
        timeline.round(k, schedule(k), first, first._replace(relayed=True))
        ends.append(timeline.seconds)
    return (ends[-1] - ends[-1 - ROUNDS // 2]) / (ROUNDS // 2)
