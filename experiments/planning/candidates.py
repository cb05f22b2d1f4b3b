"""Defines the planner's candidates: a method, a graph and a number of local steps, as overrides for `experiments.train`."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import gossip
import graphs
from experiments.config.options import compose_cached
from experiments.config.resolving import resolve_config
from experiments.run_config import RunConfig
from gossip.planning.candidates import OUTER, has_hypercube
from graphs.routed_links import RoutedLinks

METHODS = {
    "D-PSGD": ("recipe=dpsgd",),
    "D-PSGD, 16 bits": ("recipe=dpsgd", "algorithm.message_dtype=bfloat16"),
    "CHOCO, 3 bits": ("recipe=choco_nearest", "compressor.bits=3"),
    "CHOCO, block signs": ("recipe=choco_block_sign",),
    "CHOCO, top-k 5 %": ("recipe=choco_topk",),
    "corrected CHOCO, 3 bits": ("recipe=choco_nearest", "algorithm=corrected_choco", "compressor.bits=3"),
}
UNCOMPRESSED_FORMS = {"CHOCO": "D-PSGD"}  # for the methods that have a different name without compression
# Asynchronous methods, tried only if some workers are slower than others. Like real workers, they do not wait for replies.
LOOSE_METHODS = {"AD-PSGD": ("recipe=dpsgd", "clock=asynchronous", "clock.wait=false")}
# Exact averaging after any number of local steps.
AVERAGES = ("recipe=allreduce", "algorithm=slowmo", "algorithm.beta=0")
DILOCO = ("recipe=allreduce", "algorithm=diloco", f"algorithm.outer.momentum={OUTER.keywords['momentum']}")


class Baseline(NamedTuple):
    """A method that averages over all workers, and so has no graph.

    Attributes:
        options: its overrides for `experiments.train`.
        local: whether it is tried with several local steps per round instead of one.
        overlaps: whether it is also tried with overlap.
        fewest: a lower bound on its rounds, as a fraction of those of exact averaging. An outer optimizer may save rounds.
    """

    options: tuple[str, ...]
    local: bool = False
    overlaps: bool = False
    fewest: float = 1.0


BASELINES = {
    "all-reduce": Baseline(("recipe=allreduce",)),
    "PowerSGD, rank 4": Baseline(("recipe=allreduce", "algorithm=powersgd", "algorithm.rank=4")),
    "local SGD": Baseline(AVERAGES, local=True),
    "DiLoCo": Baseline(DILOCO, local=True, overlaps=True, fewest=0.6),
    "DiLoCo, 8 bits": Baseline((*DILOCO, "algorithm.message_dtype=int8"), local=True, overlaps=True, fewest=0.6),
    "DiLoCo, 4 bits": Baseline(
        (*DILOCO, "compressor=nearest", "compressor.bits=4"), local=True, overlaps=True, fewest=0.6
    ),
    "parameter server": Baseline(("recipe=parameter_server",)),
}


@dataclass(frozen=True)
class Candidate:
    """A training configuration that the planner considers: a method on a graph, with its local steps and overlap.

    Args:
        method, graph: their names.
        options: the overrides for `experiments.train`.
        made: the graph, if it was designed for the network's links; None if `options` select it.
        local_steps: the number of local steps per round.
        overlap: whether messages are in flight during the next round's steps.
        factor: a multiplier for the learning rate that `options` set.
        by: the all-reduce algorithm. If empty, `options` decide.
    """

    method: str
    graph: str
    options: tuple[str, ...]
    made: graphs.Topology | None = None
    local_steps: int = 1
    overlap: bool = False
    factor: float = 1.0
    by: str = ""

    @property
    def name(self) -> str:
        """The candidate's name in tables and messages.

        >>> Candidate("D-PSGD", "ring", (), local_steps=4, overlap=True).name
        'D-PSGD, ring, 4 local steps, overlap'
        """
        parts = [self.method]
        if self.graph:
            parts.append(self.graph)
        if self.local_steps > 1:
            parts.append(f"{self.local_steps} local steps")
        if self.overlap:
            parts.append("overlap")
        return ", ".join(parts)

    @property
    def family(self) -> str:
        """The name of the uncompressed form of this candidate's method.

        >>> [Candidate(*names, ()).family for names in (("CHOCO, 3 bits", "ring"), ("DiLoCo, 8 bits", ""))]
        ['D-PSGD', 'DiLoCo']
        """
        algorithm = self.method.partition(",")[0]
        return UNCOMPRESSED_FORMS.get(algorithm, algorithm)

    @property
    def asynchronous(self) -> bool:
        """Whether the workers run asynchronously. Which of them exchange then depends on the durations of steps and messages."""
        return "clock=asynchronous" in self.options

    @property
    def edges(self) -> list[list[int]]:
        """The edges of the designed graph `made`, as pairs of workers. An undirected edge is listed once."""
        assert self.made is not None
        return [[i, j] for i, j in self.made.edge_index.T.tolist() if self.made.directed or i < j]

    def config(self, **changes: Any) -> RunConfig:
        """Return the resolved run config of this candidate. `changes` overrides top-level keys, such as `seed`."""
        composed = compose_cached(self.options)
        for key, value in changes.items():
            composed[key] = value
        composed.local_steps = self.local_steps
        composed.overlap = self.overlap
        composed.optimizer.lr = self.factor * composed.optimizer.lr
        if self.by:
            composed.algorithm.by = self.by
        if self.made is not None:
            composed.topology.edges = []
            composed.topology.directed = self.made.directed
        resolved = resolve_config(composed, [*self.options, *changes, "local_steps"])
        if self.made is not None:
            _insert_edges(resolved, self.edges)
        return resolved

    def words(self) -> list[str]:
        """Return the command-line overrides with which `gossip-sgd train` runs this candidate."""
        overrides = [*self.options, f"local_steps={self.local_steps}", f"overlap={str(self.overlap).lower()}"]
        overrides.append(f"optimizer.lr={self.config()['optimizer']['lr']:g}")
        if self.by:
            overrides.append(f"algorithm.by={self.by}")
        if self.made is not None:
            edges = ",".join(f"[{i},{j}]" for i, j in self.edges)
            overrides += [f"topology.edges=[{edges}]", f"topology.directed={str(self.made.directed).lower()}"]
        return overrides


def _insert_edges(node: Any, edges: list[list[int]]) -> None:
    """Set the edges of every `graphs.from_edges` node in a resolved config.

    This bypasses OmegaConf, which takes 0.1 ms for each number.
    """
    if isinstance(node, dict):
        if node.get("_target_") == "graphs.from_edges":
            node["edges"] = edges
        for value in node.values():
            _insert_edges(value, edges)


def named_graphs(n: int) -> dict[str, tuple[str, ...]]:
    """Return the standard graphs to try for `n` workers, whatever the links are, as name → overrides.

    >>> list(named_graphs(4)), list(named_graphs(16))[-1]
    (['ring', 'one-peer exponential', 'complete'], 'torus')
    """
    overrides: dict[str, tuple[str, ...]] = {"ring": ("topology=ring",)}
    overrides["one-peer exponential"] = ("schedule=one_peer_exponential",)
    if n <= 16:
        overrides["complete"] = ("topology=complete",)
    if n > 8:
        overrides["exponential"] = ("topology=exponential", "topology.directed=false")
    if has_hypercube(n):
        overrides["hypercube"] = ("topology=hypercube",)
    if any(n % k == 0 for k in range(3, int(n**0.5) + 1)):
        overrides["torus"] = ("topology=torus",)
    return overrides


def alike(compute: Sequence[float]) -> bool:
    """Return whether all workers' step times are equal, within a measurement error of 10 %.

    >>> alike([0.010, 0.0105]), alike([0.010, 0.02])
    (True, False)
    """
    return max(compute) <= 1.1 * min(compute)


def made_graphs(links: gossip.Links, n: int, bytes: float, compute: Any) -> dict[str, graphs.Topology]:
    """Design graphs for these links, step times and message size, and return them by name.

    The result is empty if both the links and the step times are uniform.
    """
    if links.n is None and alike(compute):
        return {}
    makers = {
        "directed ring along the links": partial(graphs.design.ring, directed=True),
        "ring along the links": partial(graphs.design.ring, directed=False),
        "tree along the links": graphs.design.bottleneck_tree,
        "clusters of near hosts": graphs.design.two_level,
        "graph from edge swaps": graphs.design.search,
    }
    designed: dict[str, graphs.Topology] = {}
    if isinstance(links, RoutedLinks):
        designed["the network's lines"] = links.lines.topology
    for name, make in makers.items():
        with suppress(ValueError):  # these links do not allow such a graph
            designed[name] = make(links, bytes, compute, n=n)
    return designed


def every(
    base: Sequence[str],
    method: str,
    named: Mapping[str, tuple[str, ...]],
    made: Mapping[str, graphs.Topology],
) -> list[Candidate]:
    """Return a candidate for `method` on each standard (`named`) and designed (`made`) graph, all with the overrides `base`."""
    common = (*base, *(METHODS | LOOSE_METHODS)[method])
    return [
        *(Candidate(method, graph, (*common, *options)) for graph, options in named.items()),
        *(Candidate(method, graph, (*common, "topology=edges"), topology) for graph, topology in made.items()),
    ]
