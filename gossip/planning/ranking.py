"""Which methods a planner can rank: each gets a range of times, from its known error and from what the planner leaves out.

A method stands for all its graphs, messages and local steps. It is ahead of another only if their ranges lie apart.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

from gossip.cost.model import Cost

FASTER = 1.2  # times, before another plan is worth a change
# The factor by which the law's extra steps, s − 1, were too many in the hard case of `experiments.studies.planning_slowdown`.
LAW_ERROR = 2.7
TUNED = 0.6  # the share of its steps that a method is assumed to need at least, once it is tuned
NOT_RANKED = (
    "A plan cannot rank optimizers, batch sizes, or methods that it has not tried, such as CompressedAllReduce and DeMuon. These "
    "can matter more than the graph. If you use Muon, also try an all-reduce."
)


class Span(NamedTuple):
    """The least and the most time that a method may take."""

    least: float
    most: float


def get_family(name: str) -> str:
    """The method in the name of a choice.

    >>> get_family("CHOCO, block signs, ring, overlap")
    'CHOCO'
    """
    return name.partition(",")[0]


def merge_spans(spans: Iterable[tuple[str, Span]]) -> dict[str, Span]:
    """The span of each method, from those of its choices by name: it takes as long as the fastest of them."""
    merged: dict[str, Span] = {}
    for name, span in spans:
        known = merged.get(get_family(name), span)
        merged[get_family(name)] = Span(min(known.least, span.least), min(known.most, span.most))
    return merged


def estimate_span(step: float, slowdown: float, has_outer_optimizer: bool = False) -> Span:
    """The span of a choice by the law, from its seconds per step. The law knows only one setting of an outer optimizer.

    >>> estimate_span(10.0, 1.0), round(estimate_span(10.0, 10.6).least)
    (Span(least=10.0, most=10.0), 46)
    """
    least, most = 1 + (slowdown - 1) / LAW_ERROR, 1 + (slowdown - 1) * LAW_ERROR
    if has_outer_optimizer:
        least = max(1.0, TUNED * least)
    return Span(step * least, step * most)


def compute_share_without_waiting(cost: Cost, n: int) -> float:
    """The share of its time that a method with local steps may need if nobody waits for the slowest, as with `interval`.

    >>> import gossip
    >>> round(compute_share_without_waiting(gossip.Cost(gossip.work.Constant([1.0, 3.0])), 2), 2)
    0.5
    """
    steps = cost.first_steps(n)
    if not steps.min() > 0:
        return 1.0
    return float(1 / (steps.max() / steps).mean())


def describe_ranking(
    best: str, spans: Mapping[str, Span], gossiping: Collection[str], scope: str, reason: str
) -> list[str]:
    """Sentences on the choice with the best estimate: which methods it is ahead of, and against which it cannot be ranked.

    Args:
        best: its name.
        spans: by method.
        gossiping: the methods that do not average over all workers.
        scope: the optimizer for which the spans hold.
        reason: why spans are wide.

    >>> spans = {"CHOCO": Span(15, 28), "DiLoCo": Span(10, 40), "all-reduce": Span(60, 60)}
    >>> print(*describe_ranking("CHOCO, ring", spans, ["CHOCO"], "SGD", "they are too close"), sep="\\n")
    Best guess: CHOCO, ring.
    With SGD and this batch size, CHOCO is ahead of all-reduce.
    The plan cannot rank CHOCO against DiLoCo: they are too close.
    """
    own = get_family(best)
    most, others = spans[own].most, {name: span.least for name, span in spans.items() if name != own}
    rivals = [name for name, least in others.items() if FASTER * least < most]
    behind = [name for name, least in others.items() if FASTER * most < least]
    unranked = [name for name in others if name not in behind]
    lines = [f"Best guess: {best}." if rivals else f"Best: {best}."]
    if not any(name in gossiping for name in (own, *rivals)):
        lines[0] += " It averages over all workers: gossip does not win here."
    if behind:
        lines.append(f"With {scope} and this batch size, {own} is ahead of {_join(behind)}.")
    if unranked:
        lines.append(f"The plan cannot rank {own} against {_join(unranked)}: {reason}.")
    return lines


def _join(names: Sequence[str]) -> str:
    return " and ".join(filter(None, (", ".join(names[:-1]), names[-1])))
