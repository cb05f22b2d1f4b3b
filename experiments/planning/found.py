"""A candidate with what its pilots took, and which of two is faster on the same seeds."""

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from statistics import fmean, stdev, variance

from experiments.planning.candidates import Candidate
from experiments.planning.pilot import Reached
from experiments.planning.replay import Meetings, Messages

FEWER = 0.8  # of the rounds that are needed at least: a lucky run needs no fewer
USUAL = 0.2  # deviation of a pilot between seeds, as a share of its rounds
ALIKE = 0.03  # a share of the seconds that is not worth a pilot


@dataclass(frozen=True)
class Found:
    """A candidate, and what its pilots took.

    Attributes:
        candidate: the method on its graph.
        messages: what its rounds send.
        per_round: seconds of a round.
        least: rounds that it needs at least.
        reached: of a pilot per seed.
        luck: how many times the rounds of its seeds all seeds take, by the pilots of the fastest.
    """

    candidate: Candidate
    messages: Messages | Meetings
    per_round: float
    least: float
    reached: tuple[Reached, ...] = ()
    luck: float = 1.0

    @property
    def seconds(self) -> float:
        """Mean seconds to the target; infinite if a pilot did not get there."""
        return self.luck * self.per_round * fmean(r.rounds for r in self.reached) if self.reached else math.inf

    @property
    def bound(self) -> float:
        """Seconds that it takes at least."""
        return self.per_round * self.least

    @property
    def pair(self) -> tuple[str, str]:
        """Method and graph."""
        return self.candidate.method, self.candidate.graph

    @property
    def spread(self) -> float:
        """Standard deviation of the seconds over seeds."""
        many = len(self.reached) > 1 and self.seconds < math.inf
        return self.per_round * stdev(r.rounds for r in self.reached) if many else 0.0

    def informed(self, other: "Found", rounds: float) -> "Found":
        """With what a pilot of another tells, which needs at least so many rounds.

        On the same graph, compression saves no rounds. Nor do fewer local steps a round; more of them may save rounds, but no
        local steps.
        """
        ours, others = self.candidate, other.candidate
        if (
            (ours.asynchronous or others.asynchronous)
            or (self.messages.graph, ours.overlap) != (other.messages.graph, others.overlap)
            or others.method not in (ours.family, ours.method)
        ):
            return self
        if ours.local_steps != others.local_steps:
            rounds *= FEWER * min(1.0, others.local_steps / ours.local_steps)
        return replace(self, least=max(rounds, self.least))


def one_of_each_pair(found: Iterable[Found]) -> list[Found]:
    """The first of each method and graph."""
    kept: dict[tuple[str, str], Found] = {}
    for entry in found:
        kept.setdefault(entry.pair, entry)
    return [*kept.values()]


def _ratios(found: Found, first: Found) -> list[float]:
    """Logarithms of how many times the seconds of another it took, for every seed that both have had."""
    scale = found.per_round / first.per_round
    return [math.log(scale * a.rounds / b.rounds) for a, b in zip(found.reached, first.reached)]


def may_be_faster(found: Found, first: Found, others: Sequence[Found]) -> bool:
    """Whether it may still be faster than the first by more than `ALIKE`: by two standard errors.

    The deviation between seeds is that of all others that race, and one more that deviates by `USUAL`, because two or three
    pilots alone tell little about it.
    """
    if found.seconds == math.inf:
        return False
    ratios = _ratios(found, first)
    free = len(ratios) - 1
    variances = [USUAL**2, *(free * variance(_ratios(f, first)) for f in others if f.seconds < math.inf)]
    error = math.sqrt(sum(variances) / (1 + free * (len(variances) - 1)) / len(ratios))
    return fmean(ratios) - 2 * error < -ALIKE


def on_the_seeds_of(found: Found, first: Found) -> Found:
    """With seconds for the seeds of the first, which has had more."""
    rounds = [r.rounds for r in first.reached]
    if first.seconds == math.inf:
        return found
    return replace(found, luck=fmean(rounds) / fmean(rounds[: len(found.reached)]))


def without_needless_compression(found: Iterable[Found]) -> list[Found]:
    """Without those whose rounds are hardly faster than with larger messages, on the same graph and with the same options."""
    kept: list[Found] = []
    fastest: dict[tuple, float] = {}
    for entry in sorted(found, key=lambda f: -f.messages.largest):
        c = entry.candidate
        key = c.family, entry.messages.graph, c.local_steps, c.overlap
        if entry.per_round < (1 - ALIKE / 2) * fastest.get(key, math.inf):
            kept.append(entry)
            fastest[key] = entry.per_round
    return kept
