"""Records whether a user's algorithm leaves the run's graph unused, because it chooses its W (`net.follow`) or only all-reduces.

The config cannot tell, so each evaluation reports which links the algorithm has used so far. The header of a new run names the
graph. It drops the graph once the algorithm has communicated without it, and gets it back for good if the graph is used later.

At each change, the run replaces the header and updates its name, group, tags and config in W&B. A resumed run keeps the answer.
A `Recorder` takes it from the record that it continues, so in a new folder it counts only the steps since `gossip.load`.

`own_mixing` is always false for built-in algorithms and for those with the flag `averages_all`. It is also false if something
else depends on the graph: a default γ, `buffers=mix`, an attack or `cost.average=graph`.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from experiments.record.provenance.effective import OWN_MIXING, uses_graph

if TYPE_CHECKING:
    from gossip import Algorithm

_WITHOUT_GRAPH = {OWN_MIXING: True, "mixing": None, "spectral_gap": None, "effective_gap": None}


class HeaderSink(Protocol):
    """A record's writer or a tracker, which holds a copy of the header."""

    def replace_header(self, header: Mapping[str, Any]) -> None:
        """Replace that copy."""
        ...


class UsedLinks(NamedTuple):
    """The flags `used_graph` and `used_own_links` of `gossip.clocks.rounds.Rounds`."""

    graph: bool = False
    own: bool = False


def merge_used_links(flags: Iterable[Sequence[bool]]) -> UsedLinks:
    """Return the links that any worker has used, given each worker's pair of flags.

    >>> merge_used_links([(False, True), (True, False)])
    UsedLinks(graph=True, own=True)
    """
    return UsedLinks(*map(any, zip(*flags)))


def may_have_own_mixing(algorithm: "Algorithm") -> bool:
    """Return whether the algorithm is user-defined and not an all-reduce. For all others, `uses_graph` reads the config."""
    from graphs.origin import is_defined_in  # reading records does not need this package

    return not is_defined_in(type(algorithm), "gossip") and not algorithm.averages_all


class MixingHeader:
    """Keeps `own_mixing`, `mixing` and the gaps in a run's header consistent with the links that the run has used.

    Args:
        header: the header of the run, with its graph.
    """

    def __init__(self, header: Mapping[str, Any]) -> None:
        self._with_graph = header
        self._used = UsedLinks(graph=_needs_graph(header))

    @property
    def current(self) -> Mapping[str, Any]:
        """The header that describes the run so far."""
        if self._is_graph_unused:
            return {**self._with_graph, **_WITHOUT_GRAPH}
        return self._with_graph

    @property
    def _is_graph_unused(self) -> bool:
        return self._used.own and not self._used.graph

    def resume(self, stored_header: Mapping[str, Any], evaluations: Sequence[Mapping[str, Any]]) -> None:
        """Take over what the record of the resumed run says about the links, unless it has no evaluation after round 0."""
        if any(evaluation["round"] > 0 for evaluation in evaluations):
            had_own_mixing = stored_header.get(OWN_MIXING) is True
            self._used = merge_used_links([self._used, UsedLinks(graph=not had_own_mixing, own=had_own_mixing)])

    def update(self, used: UsedLinks, sinks: Iterable[HeaderSink]) -> None:
        """Add links that the run has used. If that changes the header, replace it in the record and in the tracker."""
        was_graph_unused = self._is_graph_unused
        self._used = merge_used_links([self._used, used])
        if self._is_graph_unused != was_graph_unused:
            for sink in sinks:
                sink.replace_header(self.current)


def _needs_graph(header: Mapping[str, Any]) -> bool:
    """Return whether the run depends on its graph even if the algorithm never uses it."""
    config = header["config"]
    if uses_graph({**config, OWN_MIXING: True}):
        return True
    cost = config.get("cost")
    if isinstance(cost, Mapping) and cost.get("average") == "graph":
        return True
    # A γ that the config does not set was derived from the graph.
    return header["gamma"] not in (None, config["algorithm"].get("gamma"))
