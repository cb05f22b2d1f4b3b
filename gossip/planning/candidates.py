"""The candidates that `plan` compares: combinations of an algorithm, a graph, a number of local steps and overlap."""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import product
from typing import Any, NamedTuple

import torch

import graphs
from gossip.algorithm import Algorithm
from gossip.algorithms import DPSGD, AllReduce, Choco, CorrectedChoco, DiLoCo, PowerSGD, SlowMo
from gossip.compress import NearestRounding, Sign
from gossip.cost.collectives import fastest_average, graph_of_links
from gossip.cost.model import Cost
from gossip.network.paths import paths_of
from gossip.planning.seconds import Profile, averages_whole, message_sizes, time_round
from gossip.planning.slowdown import LAW, UNKNOWN, Lags, Law, lag
from graphs import Schedule, Topology
from graphs.routed_links import RoutedLinks

LOCAL_STEPS = (1, 2, 4, 8, 16, 32)
# The paper's momentum of 0.9 is for rounds of hundreds of steps.
OUTER = partial(torch.optim.SGD, lr=0.7, momentum=0.5, nesterov=True)
# Both planners print this caveat when they recommend gossip; see docs/results/benchmark.md.
UNTUNED_RIVAL = "DiLoCo was tried with one outer optimizer only. Tune both its momenta before you rule it out."


class Method(NamedTuple):
    """An algorithm that the planner tries.

    Attributes:
        algorithm: the algorithm, with all its options set except `by`.
        local_steps: the numbers of local steps that are tried.
        factor: a multiplier of the slowdown, for compression losses that `Law` does not model.
        drift: multipliers of the heterogeneity, with SGD and with an adaptive optimizer.
        overlaps: whether overlap is tried, if the algorithm has it.
    """

    algorithm: Algorithm
    local_steps: tuple[int, ...] = LOCAL_STEPS
    factor: float = 1.0
    drift: tuple[float, float] = (1.0, 1.0)
    overlaps: bool = True

    def lags(self, mixing: Schedule | Topology) -> Lags:
        """Return how slowly this method mixes on a graph, with exact messages and with its compressor; see `lag`."""
        if self.algorithm.averages_all:
            return Lags()
        exact = lag(mixing)
        if not self.algorithm.has_lossy_compressor():
            return Lags(exact, exact)
        return Lags(exact, lag(mixing, self.algorithm.get_compressor()))

    def slowdown(
        self, lags: Lags, local_steps: int, overlap: bool, heterogeneity: float, *, adaptive: bool, law: Law = LAW
    ) -> float:
        """Estimate how many times more steps this method needs than an all-reduce.

        Set `adaptive` for optimizers such as Adam. It has no effect on methods that average the gradients before the step.
        """
        age = law.age(lags, local_steps, overlap, outer=self.algorithm.get_outer_optimizer() is not None)
        adaptive = adaptive and self.algorithm.steps_locally
        return self.factor * law.slowdown(age, heterogeneity * self.drift[adaptive], adaptive)


METHODS = {  # In a tie, the earlier method wins.
    "all-reduce": Method(AllReduce(), (1,)),
    "PowerSGD, rank 4": Method(PowerSGD(rank=4), (1,), factor=1.1),
    "local SGD": Method(SlowMo(beta=0.0), LOCAL_STEPS[1:]),
    "DiLoCo": Method(DiLoCo(outer=OUTER), LOCAL_STEPS[1:]),
    "DiLoCo, 8 bits": Method(DiLoCo(outer=OUTER, message_dtype="int8"), LOCAL_STEPS[1:], factor=1.02),
    "DiLoCo, 4 bits": Method(DiLoCo(outer=OUTER, compressor=NearestRounding(bits=4)), LOCAL_STEPS[1:], factor=1.03),
    "D-PSGD": Method(DPSGD()),
    "D-PSGD, 16 bits": Method(DPSGD(message_dtype="bfloat16"), factor=1.02),
    "CHOCO, 3 bits": Method(Choco(compressor=NearestRounding(bits=3))),
    "CHOCO, block signs": Method(Choco(compressor=Sign(bucket=256))),
    "corrected CHOCO, 3 bits": Method(
        CorrectedChoco(compressor=NearestRounding(bits=3)), (1,), factor=1.02, drift=(0.3, 2.5), overlaps=False
    ),
}


@dataclass(frozen=True)
class Choice:
    """A candidate of `plan`: an algorithm, a graph and options, with the predicted time of a round and slowdown.

    Attributes:
        name: a description in words.
        algorithm, mixing: for `wrap`.
        seconds: the time of a round, including the local steps.
        slowdown: roughly how many times more steps it needs than an all-reduce, for the same accuracy.
        local_steps, overlap: for `wrap`.
        adaptive_slowdown: the slowdown with Adam and the like.
        method, graph: their names; an exact average has no graph.
    """

    name: str
    algorithm: Algorithm
    mixing: Schedule | Topology
    seconds: float
    slowdown: float
    local_steps: int = 1
    overlap: bool = False
    adaptive_slowdown: float = 1.0
    method: str = ""
    graph: str = ""

    @property
    def score(self) -> float:
        """The seconds needed for as much progress as one all-reduce step makes. Lower is better."""
        return self.seconds / self.local_steps * self.slowdown

    @property
    def adaptive_score(self) -> float:
        """The `score` for adaptive optimizers such as Adam."""
        return self.seconds / self.local_steps * self.adaptive_slowdown

    @property
    def options(self) -> dict[str, Any]:
        """The keyword arguments that `wrap` needs for this choice, without those that have their default values."""
        options = {"local_steps": self.local_steps, "overlap": self.overlap}
        return {name: value for name, value in options.items() if value != getattr(Choice, name)}


def choices(cost: Cost, n: int, bytes: float, profile: Profile | None = None) -> list[Choice]:
    """Return the choices that `plan` compares for this cost model, number of workers and model size, with the fastest first."""
    if n == 1:
        return [Choice("one worker", DPSGD(), graphs.complete(1), float(cost.first_steps(1)), 1.0)]
    mixings = _candidate_graphs(cost, n, bytes)
    all_to_all = {"": graphs.complete(n)}
    profile = profile or Profile()
    found: list[Choice] = []
    for name, method in METHODS.items():
        for graph, mixing in (all_to_all if method.algorithm.averages_all else mixings).items():
            if isinstance(mixing, Topology) or "static" not in method.algorithm.requires:
                found += _variants(name, graph, mixing, cost, bytes, profile)
    return sorted(found, key=lambda c: c.score)


def retime(choice: Choice, cost: Cost, bytes: float, profile: Profile) -> Choice:
    """Return the choice with the time of its round recomputed for another cost model."""
    sizes = message_sizes(choice.algorithm, choice.mixing.n, bytes, profile)
    timing = time_round(choice.algorithm, choice.mixing, cost, sizes, profile.busy.get(choice.method, 0.0))
    return replace(choice, seconds=timing.round(choice.local_steps, choice.overlap))


def has_hypercube(n: int) -> bool:
    """Return whether n workers can form a hypercube that is larger than a ring of four.

    >>> [n for n in range(40) if has_hypercube(n)]
    [8, 16, 32]
    """
    return n >= 8 and n.bit_count() == 1


def _candidate_graphs(cost: Cost, n: int, bytes: float) -> dict[str, Schedule | Topology]:
    """Return the candidate graphs by name, without those that need a link that the network does not have."""
    mixings: dict[str, Schedule | Topology] = {
        "ring": graphs.ring(n),
        "one-peer exponential": graphs.one_peer_exponential(n),
        "exponential": graphs.exponential(n, directed=False),
        "complete": graphs.complete(n),
    }
    if has_hypercube(n):
        mixings["hypercube"] = graphs.hypercube(n=n)
    if isinstance(cost.links, RoutedLinks) and not cost.links.lines.topology.directed:
        mixings["the network's lines"] = cost.links.lines.topology
    if cost.links.n is not None:
        compute = cost.first_steps(n).tolist()
        with suppress(ValueError):  # These links may not allow such a graph.
            mixings["ring along the links"] = graphs.design.ring(cost.links, bytes, compute, directed=False, n=n)
        with suppress(ValueError):
            mixings["graph from edge swaps"] = graphs.design.search(cost.links, bytes, compute, n=n)
    return {name: mixing for name, mixing in mixings.items() if _has_links(cost, mixing)}


def _has_links(cost: Cost, mixing: Schedule | Topology) -> bool:
    """Return whether the cost model has a link for every edge of the graph."""
    paths = paths_of(graphs.as_schedule(mixing))
    try:
        cost.links.refuse_gaps(paths.source, paths.target)
    except ValueError:
        return False
    return True


def _variants(
    name: str, graph: str, mixing: Schedule | Topology, cost: Cost, bytes: float, profile: Profile
) -> Iterator[Choice]:
    """Yield the choices for one method on one graph: each number of local steps, with and without overlap."""
    method = METHODS[name]
    algorithm: Any = method.algorithm
    sizes = message_sizes(algorithm, mixing.n, bytes, profile)
    if averages_whole(algorithm):
        algorithm = replace(algorithm, by=fastest_average(cost, mixing.n, sizes[0]))
    elif algorithm.averages_all and fastest_average(cost, mixing.n, mixing.n * sizes[0], compressed=True) == "graph":
        algorithm = replace(algorithm, by="graph")
    if algorithm.get_collective() == "graph":
        mixing = graph_of_links(cost, mixing.n)
    timing = time_round(algorithm, mixing, cost, sizes, profile.busy.get(name, 0.0))
    lags = method.lags(mixing)
    heterogeneity = UNKNOWN if profile.heterogeneity is None else profile.heterogeneity
    overlaps = (False, True) if method.overlaps and algorithm.overlaps else (False,)
    for steps, overlap in product(method.local_steps, overlaps):
        description = name
        if graph:
            description += f", {graph}"
        if steps > 1:
            description += f", {steps} local steps"
        if overlap:
            description += ", overlap"
        yield Choice(
            name=description,
            algorithm=algorithm,
            mixing=mixing,
            seconds=timing.round(steps, overlap),
            slowdown=method.slowdown(lags, steps, overlap, heterogeneity, adaptive=False),
            local_steps=steps,
            overlap=overlap,
            adaptive_slowdown=method.slowdown(lags, steps, overlap, heterogeneity, adaptive=True),
            method=name,
            graph=graph,
        )
