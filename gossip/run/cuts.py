"""Handles simulated link failures: the graph loses the edge, routed traffic takes a detour, and other traffic gets a warning."""

import logging
import math
from collections.abc import Collection, Sequence
from functools import cached_property, partial

import numpy as np
import torch

from gossip.algorithm import Algorithm
from gossip.clocks.rounds import Rounds
from gossip.cost.model import Cost
from gossip.faults import Cut, Faults, _warn_of_return_across_cut
from gossip.membership.group import View
from gossip.membership.schedules import CutLinks, links_of
from gossip.network.network import Network
from gossip.network.routing import Edges
from graphs import Incompatible, Schedule, Topology
from graphs.lines import Lines
from graphs.routed_links import RoutedLinks

log = logging.getLogger("gossip")
Pair = tuple[int, int]
_REMEDY = "To make the cut slow it down, use a routed cost in which traffic can bypass this link (cost=routed, gossip.routed)."


class Cuts:
    """Tracks the cut links of a synchronous run, and checks them against the links that the algorithm really uses.

    Attributes:
        present: the links (i, j), i < j, that are cut now.
        on_graph: whether cut links are removed from the schedule. They are not if the algorithm only sends all-reduces.
    """

    def __init__(self, faults: Faults, algorithm: Algorithm, schedule: Schedule, cost: Cost | None) -> None:
        self._faults = faults
        self._algorithm = algorithm
        self._schedule = schedule
        self._lines = get_lines(cost)
        self._name = type(algorithm).__name__
        self._planned = [(min(each.link), max(each.link)) for each in faults.events if isinstance(each, Cut)]
        self.present: CutLinks = frozenset()
        self._averages_directly = algorithm.averages_all and algorithm.get_collective() not in ("graph", "neighbours")
        self.on_graph = not self._averages_directly
        self._has_own_links = False  # whether `init` announced that the algorithm only uses links outside the schedule
        self._has_warned = False
        self._checked: Edges | None = None  # the edges checked last, which a static graph repeats in every round
        self._parts: dict[CutLinks, np.ndarray] = {}

    def note_start(self, net: Network) -> None:
        """Record which links the algorithm used or announced in its `init` on this network."""
        self.on_graph |= net.used_graph
        self._has_own_links = net.used_own_links and not net.used_graph and not self._algorithm.requires

    def check(self) -> None:
        """Raise if a planned cut leaves a routed message without a path, and warn if it has no effect on an all-reduce."""
        lines = self._lines
        unrouted = [pair for pair in self._planned if lines is None or not lines.joins(*pair)]
        if unrouted and not self.on_graph:
            self._warn(
                f"{self._name} is not affected by the cut of link {unrouted[0]}: it averages over all workers, as if every pair "
                "had a direct link."
            )
        if lines is None or not self._planned:
            return
        source, target = self._links
        for round in (0, *self._faults.changes(math.inf)):
            cut = self._faults.cut(round)
            if not cut:
                continue
            component = self._find_components(cut)
            if self._algorithm.averages_all or self._has_own_links:
                alive = list(self._faults.alive(self._schedule.n, round))
                is_split = len(set(component[alive])) > 1
            else:
                is_split = ((component[source] != component[target]) & ~_find_pairs(cut, source, target)).any()
            if is_split:
                raise Incompatible(
                    f"The cut of {', '.join(map(str, sorted(cut)))} at round {round} leaves the routed network in "
                    f"{component.max() + 1} pieces, and {self._name} sends from one to another. Cut a link that traffic can "
                    "bypass, or gossip along the physical links."
                )

    def select_edges(self, cut: CutLinks, workers: Sequence[int]) -> CutLinks:
        """Return the cut links that must be removed from the schedule of these workers."""
        if not self.on_graph or not cut:
            return frozenset()
        schedule = self._schedule
        pairs = [pair for pair in cut if set(pair) <= set(workers)]
        if len(workers) < schedule.n and not (schedule.static and schedule.symmetric):
            return frozenset(pairs)  # messages for absent workers are forwarded, so any link may be in use
        return frozenset(pairs) & self._planned_edges

    def needs_restart(self, engine: Rounds) -> bool:
        """Return whether a change of the graph needs a restart, because the algorithm's state may depend on the graph."""
        if (
            self._averages_directly and not self._algorithm.requires
        ):  # if it also gossips, it accepts any W in any round
            return False
        return engine.used_graph or not (engine.used_own_links or self._has_own_links)

    def set_present(self, cut: CutLinks) -> None:
        """Set the links that are cut from now on."""
        self.present = cut
        self._checked = None

    def watch(self, net: Network, workers: Sequence[int]) -> None:
        """Observe the network's messages, to warn at the first that crosses a cut. `workers` are the ids of its rows."""
        if self._planned:
            net.meter.observer = partial(self._check_messages, np.array(workers))

    def check_restart(self, net: Network) -> None:
        """Warn if the restart on this network sent messages between components that the cuts have separated."""
        if not self.present or self._has_warned or self._has_own_links:
            return
        if net.used_own_links and not net.schedule.contractive:
            self._warn_of_crossing(min(self.present))

    def _check_messages(self, workers: np.ndarray, edges: Edges) -> None:
        if self._has_warned or not self.present or edges is self._checked:
            return
        self._checked = edges
        lines = self._lines
        source = workers[edges.src.numpy()]
        target = workers[edges.dst.numpy()]
        for pair in sorted(self.present):
            if (lines is None or not lines.joins(*pair)) and _find_pairs([pair], source, target).any():
                self._warn_of_crossing(pair)
                return
        if lines is None and self._schedule.period is None:  # a later round may join any two workers
            return
        component = self._find_components(self.present)
        uncut = self._find_components(frozenset())
        if ((component[source] != component[target]) & (uncut[source] == uncut[target])).any():
            self._warn_of_crossing(min(pair for pair in self.present if component[pair[0]] != component[pair[1]]))

    def _find_components(self, cut: CutLinks) -> np.ndarray:
        """Return each worker's connected component after the cut: in the routed network if there is one, else in the graph."""
        if cut not in self._parts:
            if self._lines is not None:
                remaining = self._lines.without(cut).topology
            else:
                kept = torch.from_numpy(self._links[:, ~_find_pairs(cut, *self._links)])
                remaining = Topology(self._schedule.n, torch.cat((kept, kept.flip(0)), 1).unique(dim=1))
            self._parts[cut] = remaining.component_of.numpy()
        return self._parts[cut]

    def _warn_of_crossing(self, pair: Pair) -> None:
        self._warn(
            f"{self._name} sends across the cut link {pair} as if it worked. Only messages along the graph avoid a cut. Those "
            "to a server or another chosen worker do not, nor do averages over all workers, such as that of a restart."
        )

    def _warn(self, text: str) -> None:
        self._has_warned = True
        log.warning("%s %s", text, _REMEDY, extra={"caveat": "messages crossed a cut link"})

    @cached_property
    def _links(self) -> np.ndarray:
        """The edges (2, E) that occur in any round of the schedule."""
        return links_of(self._schedule, self._faults).edge_index.numpy()

    @cached_property
    def _planned_edges(self) -> CutLinks:
        return frozenset(pair for pair in self._planned if _find_pairs([pair], *self._links).any())


def _find_pairs(pairs: Collection[Pair], source: np.ndarray, target: np.ndarray) -> np.ndarray:
    """Return a mask (E,) of the edges that join one of the pairs (i, j), i < j, in either direction."""
    edge_keys = np.minimum(source, target) << 32 | np.maximum(source, target)
    return np.isin(edge_keys, [i << 32 | j for i, j in pairs])


def _warn_of_cut_off_newcomers(view: View, cut: CutLinks) -> None:
    """Warn of returning workers that get a model although all their links are cut."""
    for worker in view.newcomers:
        if not any(worker in pair for pair in cut):
            continue
        if view.workers.index(worker) not in links_of(view.schedule, Faults()).target:
            _warn_of_return_across_cut(worker)


def find_detours(cut: Collection[Pair], lines: Lines) -> list[Pair]:
    """Return the cut physical links that traffic can bypass. Messages still cross the others, and `Cuts` warns of them."""
    found: list[Pair] = []
    for pair in sorted(cut):
        if lines.without([*found, pair]).topology.connected:
            found.append(pair)
    return found


def get_lines(cost: Cost | None) -> Lines | None:
    """Return the physical links of a routed cost model, or None for any other."""
    if cost is not None and isinstance(cost.links, RoutedLinks):
        return cost.links.lines
    return None
