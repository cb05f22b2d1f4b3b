"""The ranking of methods by a planner, which gives each method a range of times to reflect the uncertainty of its estimate.

A method includes all its graphs, message formats and local steps. It is ahead of another only if their ranges do not overlap.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

from gossip.cost.model import Cost

FASTER = 1.2  # Another plan must be this many times as fast to be worth a change.
# The factor by which `Law` overestimated the extra steps, s − 1, in the hard case of `experiments.studies.planning_slowdown`.
LAW_ERROR = 2.7
TUNED = 0.6  # Tuning is assumed to reduce a method's steps to no less than this fraction.
NOT_RANKED = (
    "A plan cannot rank optimizers, batch sizes, or methods that it has not tried, such as CompressedAllReduce and DeMuon. These "
    "can matter more than the graph. If you use Muon, also try an all-reduce."
)


class Span(NamedTuple):
    """The lower and the upper estimate of the time that a method takes."""

    least: float
    most: float


def get_family(name: str) -> str:
    """Return the method's name, which is the part of a choice's name before the first comma.

    >>> get_family("CHOCO, block signs, ring, overlap")
    'CHOCO'
    """
    return name.partition(",")[0]


def merge_spans(spans: Iterable[tuple[str, Span]]) -> dict[str, Span]:
    """Merge the time ranges of named choices into one range per method, by taking the minimum of each bound."""
    merged: dict[str, Span] = {}
    for name, span in spans:
        known = merged.get(get_family(name), span)
        merged[get_family(name)] = Span(min(known.least, span.least), min(known.most, span.most))
    return merged


def estimate_span(step: float, slowdown: float, has_outer_optimizer: bool = False) -> Span:
    """Return the time range of a choice, from its seconds per step and its predicted slowdown.

    With an outer optimizer the lower bound is reduced, because `Law` was fitted to only one setting of that optimizer.

    >>> estimate_span(10.0, 1.0), round(estimate_span(10.0, 10.6).least)
    (Span(least=10.0, most=10.0), 46)
    """
    least = 1 + (slowdown - 1) / LAW_ERROR
    most = 1 + (slowdown - 1) * LAW_ERROR
    if has_outer_optimizer:
        least = max(1.0, TUNED * least)
    return Span(step * least, step * most)


def compute_share_without_waiting(cost: Cost, n: int) -> float:
    """Return the fraction of its time that a method with local steps needs if no worker waits for the slowest (`interval`).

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
    """Return sentences that name the best choice, the methods that it beats, and those that are too close to rank.

    Args:
        best: the name of the choice with the best estimate.
        spans: the time range of each method.
        gossiping: the methods that do not average over all workers.
        scope: the optimizer for which the ranges hold.
        reason: why the ranges are wide.

    >>> spans = {"CHOCO": Span(15, 28), "DiLoCo": Span(10, 40), "all-reduce": Span(60, 60)}
    >>> print(*describe_ranking("CHOCO, ring", spans, ["CHOCO"], "SGD", "they are too close"), sep="\\n")
    Best guess: CHOCO, ring.
    With SGD and this batch size, CHOCO is ahead of all-reduce.
    The plan cannot rank CHOCO against DiLoCo: they are too close.
    """
    best_method = get_family(best)
    most = spans[best_method].most
    others = {name: span.least for name, span in spans.items() if name != best_method}
    rivals = [name for name, least in others.items() if FASTER * least < most]
    behind = [name for name, least in others.items() if FASTER * most < least]
    unranked = [name for name in others if name not in behind]
    lines = [f"Best guess: {best}." if rivals else f"Best: {best}."]
    if not any(name in gossiping for name in (best_method, *rivals)):
        lines[0] += " It averages over all workers: gossip does not win here."
    if behind:
        lines.append(f"With {scope} and this batch size, {best_method} is ahead of {_join(behind)}.")
    if unranked:
        lines.append(f"The plan cannot rank {best_method} against {_join(unranked)}: {reason}.")
    return lines


def _join(names: Sequence[str]) -> str:
    return " and ".join(filter(None, (", ".join(names[:-1]), names[-1])))
