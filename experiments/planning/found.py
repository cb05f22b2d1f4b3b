"""Stores the results of a candidate's pilots (short simulated runs), and compares candidates on the same seeds."""

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from statistics import fmean, stdev, variance

from experiments.planning.candidates import Candidate
from experiments.planning.pilot import Reached
from experiments.planning.replay import Meetings, Messages

FEWER = 0.8  # safety factor for lower bounds on rounds: even a lucky run needs this fraction of them
USUAL = 0.2  # typical standard deviation of a pilot's rounds between seeds, relative to their mean
ALIKE = 0.03  # a relative difference in time below this is not worth another pilot


@dataclass(frozen=True)
class Found:
    """A candidate with its time per round and the results of its pilots (short simulated runs).

    Attributes:
        candidate: the method on its graph.
        messages: the messages that it sends in each round.
        per_round: the duration of a round in seconds.
        least: a lower bound on the rounds that it needs.
        reached: the result of its pilot for each seed.
        luck: a correction for having run only some seeds. It is the fastest candidate's mean rounds over all seeds, divided by
            its mean over the seeds of this one.
    """

    candidate: Candidate
    messages: Messages | Meetings
    per_round: float
    least: float
    reached: tuple[Reached, ...] = ()
    luck: float = 1.0

    @property
    def seconds(self) -> float:
        """The mean time to the target in seconds. It is infinite if a pilot missed the target, or if none has run."""
        if not self.reached:
            return math.inf
        return self.luck * self.per_round * fmean(result.rounds for result in self.reached)

    @property
    def bound(self) -> float:
        """A lower bound on the time to the target, in seconds."""
        return self.per_round * self.least

    @property
    def pair(self) -> tuple[str, str]:
        """The names of the candidate's method and graph."""
        return self.candidate.method, self.candidate.graph

    @property
    def spread(self) -> float:
        """The standard deviation of the time to the target over the seeds, in seconds."""
        if len(self.reached) > 1 and self.seconds < math.inf:
            return self.per_round * stdev(result.rounds for result in self.reached)
        return 0.0

    def informed(self, other: "Found", rounds: float) -> "Found":
        """Return this entry with a tighter lower bound on its rounds, given that `other` needs at least `rounds`.

        On the same graph, neither compression nor fewer local steps per round save rounds. More local steps may save rounds,
        but do not reduce the total number of steps. The entry is unchanged if the two candidates are not comparable.
        """
        ours = self.candidate
        others = other.candidate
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
    """Keep only the first entry for each combination of method and graph."""
    first_by_pair: dict[tuple[str, str], Found] = {}
    for entry in found:
        first_by_pair.setdefault(entry.pair, entry)
    return [*first_by_pair.values()]


def _log_time_ratios(found: Found, first: Found) -> list[float]:
    """Return log(time of `found` / time of `first`) for every seed that both have run."""
    scale = found.per_round / first.per_round
    return [math.log(scale * a.rounds / b.rounds) for a, b in zip(found.reached, first.reached)]


def may_be_faster(found: Found, first: Found, others: Sequence[Found]) -> bool:
    """Return whether `found` could, within two standard errors, still be faster than the leader `first` by more than `ALIKE`.

    Two or three pilots say little about the variance between seeds. It is therefore pooled over all `others` in the race, and
    one prior observation with the standard deviation `USUAL`.
    """
    if found.seconds == math.inf:
        return False
    ratios = _log_time_ratios(found, first)
    degrees_of_freedom = len(ratios) - 1
    variances = [
        USUAL**2,
        *(degrees_of_freedom * variance(_log_time_ratios(f, first)) for f in others if f.seconds < math.inf),
    ]
    error = math.sqrt(sum(variances) / (1 + degrees_of_freedom * (len(variances) - 1)) / len(ratios))
    return fmean(ratios) - 2 * error < -ALIKE


def on_the_seeds_of(found: Found, first: Found) -> Found:
    """Rescale the time of `found` to the larger set of seeds that `first` has run, so that the two are comparable."""
    rounds = [r.rounds for r in first.reached]
    if first.seconds == math.inf:
        return found
    return replace(found, luck=fmean(rounds) / fmean(rounds[: len(found.reached)]))


def without_needless_compression(found: Iterable[Found]) -> list[Found]:
    """Drop the candidates whose compression barely shortens a round.

    Each is compared with those that send larger messages, but have the same method family, graph, local steps and overlap.
    """
    kept: list[Found] = []
    fastest: dict[tuple, float] = {}
    for entry in sorted(found, key=lambda f: -f.messages.largest):
        candidate = entry.candidate
        key = candidate.family, entry.messages.graph, candidate.local_steps, candidate.overlap
        if entry.per_round < (1 - ALIKE / 2) * fastest.get(key, math.inf):
            kept.append(entry)
            fastest[key] = entry.per_round
    return kept
