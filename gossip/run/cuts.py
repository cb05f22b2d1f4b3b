"""What a cut link does to a run: the graph loses the edge, routed traffic goes round it, and other traffic gets a notice."""

import logging
import math
from collections.abc import Collection, Sequence
from functools import cached_property, partial

import numpy as np
import torch

from gossip.algorithm import Algorithm
from gossip.clocks.rounds import Rounds
from gossip.cost.model import Cost
from gossip.faults import Cut, Faults
from gossip.membership.schedules import CutLinks, links_of
from gossip.network.network import Network
from gossip.network.routing import Edges
from graphs import Incompatible, Schedule, Topology
from graphs.lines import Lines
from graphs.routed_links import RoutedLinks

log = logging.getLogger("gossip")
Pair = tuple[int, int]
_REMEDY = "To make the cut slow it down, give a routed cost in which traffic can bypass this link (cost=routed, gossip.routed)."


class Cuts:
    """The cut links of a run in lockstep. The network tells which links the algorithm uses, and its meter which are crossed.

    Attributes:
        present: the links (i, j), i < j, that are cut now.
        on_graph: whether cuts are taken out of the schedule. They stay in it if all messages are averages over all workers.
    """

    def __init__(self, faults: Faults, algorithm: Algorithm, schedule: Schedule, cost: Cost | None) -> None:
        self._faults, self._algorithm, self._schedule, self._lines = faults, algorithm, schedule, get_lines(cost)
        self._name = type(algorithm).__name__
        self._planned = [(min(each.link), max(each.link)) for each in faults.events if isinstance(each, Cut)]
        self.present: CutLinks = frozenset()
        self._averages_directly = algorithm.averages_all and algorithm.get_collective() not in ("graph", "neighbours")
        self.on_graph = not self._averages_directly
        self._has_own_links = False  # whether `init` has said that the algorithm sends along its own links alone
        self._has_warned = False
        self._checked: Edges | None = None  # the last messages, which a fixed graph repeats
        self._parts: dict[CutLinks, np.ndarray] = {}

    def note_start(self, net: Network) -> None:
        """Learn which links the algorithm has used or announced in its `init` on this network."""
        self.on_graph |= net.used_graph
        self._has_own_links = net.used_own_links and not net.used_graph and not self._algorithm.requires

    def check(self) -> None:
        """Refuse cuts that leave a message without a path on routed links, and warn of those that averages do not feel."""
        lines = self._lines
        unfelt = [pair for pair in self._planned if lines is None or not lines.joins(*pair)]
        if unfelt and not self.on_graph:
            self._warn(
                f"{self._name} does not feel the cut of link {unfelt[0]}: it averages over all workers, as if every pair had "
                "a direct link."
            )
        if lines is None or not self._planned:
            return
        source, target = self._links
        for round in (0, *self._faults.changes(math.inf)):
            if not (cut := self._faults.cut(round)):
                continue
            part = self._find_parts(cut)
            if self._algorithm.averages_all or self._has_own_links:
                is_split = len(set(part[list(self._faults.alive(self._schedule.n, round))])) > 1
            else:
                is_split = ((part[source] != part[target]) & ~_find_pairs(cut, source, target)).any()
            if is_split:
                raise Incompatible(
                    f"The cut of {', '.join(map(str, sorted(cut)))} at round {round} leaves the routed network in "
                    f"{part.max() + 1} pieces, and {self._name} sends from one to another. Cut a line that traffic can go "
                    "round, or gossip along the lines."
                )

    def select_edges(self, cut: CutLinks, workers: Sequence[int]) -> CutLinks:
        """Those of the cut links that the schedule of these workers loses."""
        if not self.on_graph or not cut:
            return frozenset()
        schedule, pairs = self._schedule, [pair for pair in cut if set(pair) <= set(workers)]
        if len(workers) < schedule.n and not (schedule.static and schedule.symmetric):
            return frozenset(pairs)  # messages for absent workers go on along other links
        return frozenset(pairs) & self._planned_edges

    def needs_restart(self, engine: Rounds) -> bool:
        """Whether the algorithm's state may depend on the graph. It does not if only other links were used."""
        if self._averages_directly and not self._algorithm.requires:  # it may gossip too, but on any W in any round
            return False
        return engine.used_graph or not (engine.used_own_links or self._has_own_links)

    def set_present(self, cut: CutLinks) -> None:
        """Note the links that are cut from now on."""
        self.present, self._checked = cut, None

    def watch(self, net: Network, workers: Sequence[int]) -> None:
        """Warn when a message of this network, whose rows are these workers, crosses a cut for the first time."""
        if self._planned:
            net.meter.observer = partial(self._check_messages, np.array(workers))

    def check_restart(self, net: Network) -> None:
        """Warn if a restart on this network has joined the parts of a graph that cuts have split."""
        if not self.present or self._has_warned or self._has_own_links:
            return
        if net.used_own_links and not net.schedule.contractive:
            self._warn_of_crossing(min(self.present))

    def _check_messages(self, workers: np.ndarray, edges: Edges) -> None:
        if self._has_warned or not self.present or edges is self._checked:
            return
        self._checked, lines = edges, self._lines
        source, target = workers[edges.src.numpy()], workers[edges.dst.numpy()]
        for pair in sorted(self.present):
            if (lines is None or not lines.joins(*pair)) and _find_pairs([pair], source, target).any():
                self._warn_of_crossing(pair)
                return
        if lines is None and self._schedule.period is None:  # a later round may join any two workers
            return
        part, former = self._find_parts(self.present), self._find_parts(frozenset())
        if ((part[source] != part[target]) & (former[source] == former[target])).any():
            self._warn_of_crossing(min(pair for pair in self.present if part[pair[0]] != part[pair[1]]))

    def _find_parts(self, cut: CutLinks) -> np.ndarray:
        """For each worker, the number of its piece of the routed network, or without one of the graph."""
        if cut not in self._parts:
            if self._lines is not None:
                left = self._lines.without(cut).topology
            else:
                kept = torch.from_numpy(self._links[:, ~_find_pairs(cut, *self._links)])
                left = Topology(self._schedule.n, torch.cat((kept, kept.flip(0)), 1).unique(dim=1))
            self._parts[cut] = left.component_of.numpy()
        return self._parts[cut]

    def _warn_of_crossing(self, pair: Pair) -> None:
        self._warn(
            f"{self._name} sends across the cut link {pair} as if it worked. Only messages along the graph avoid a cut. Those "
            "to a server or another chosen worker do not, nor do averages over all workers, such as that of a restart."
        )

    def _warn(self, text: str) -> None:
        self._has_warned = True
        log.warning("%s %s", text, _REMEDY)

    @cached_property
    def _links(self) -> np.ndarray:
        """(2, E) the edges of any round of the schedule."""
        return links_of(self._schedule, self._faults).edge_index.numpy()

    @cached_property
    def _planned_edges(self) -> CutLinks:
        return frozenset(pair for pair in self._planned if _find_pairs([pair], *self._links).any())


def _find_pairs(pairs: Collection[Pair], source: np.ndarray, target: np.ndarray) -> np.ndarray:
    """(E,) bool: which of the edges join one of the pairs (i, j), i < j, in either direction."""
    return np.isin(np.minimum(source, target) << 32 | np.maximum(source, target), [i << 32 | j for i, j in pairs])


def find_detours(cut: Collection[Pair], lines: Lines) -> list[Pair]:
    """The cut lines that traffic can go round. The others carry only messages of which `Cuts` warns."""
    found: list[Pair] = []
    for pair in sorted(cut):
        if lines.without([*found, pair]).topology.connected:
            found.append(pair)
    return found


def get_lines(cost: Cost | None) -> Lines | None:
    """The physical lines of a cost, if it has routed links."""
    if cost is not None and isinstance(cost.links, RoutedLinks):
        return cost.links.lines
    return None
