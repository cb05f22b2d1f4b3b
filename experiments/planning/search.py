"""The search for the fastest candidate: pilots of those that may still be the first at the target, the most promising first.

A run takes τ K seconds: seconds of a round times rounds to the target. τ follows from the messages alone. K takes a pilot. But K
has lower bounds, and a candidate is tried only if τ times the largest may be less than the seconds of the fastest so far. Gossip
needs as many rounds as exact averages or more, and compression on the same graph saves none, see `Found.informed`. DiLoCo may
need fewer, see `Baseline`.

Candidates that are close after one pilot race: all run with the next seed, until one is ahead of the others. They are compared
on the same seeds, because some seeds are hard for all.
"""

import math
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace

import gossip
from experiments.planning.candidates import AVERAGES, BASELINES, Candidate
from experiments.planning.found import FEWER, Found, may_be_faster, on_the_seeds_of, one_of_each_pair
from experiments.planning.pilot import AROUND, Reached, Target, built, pilot
from experiments.planning.replay import Meetings, Messages, messages
from gossip.cost.collectives import graph_of_links

MORE = 1.1  # times the rounds of a pilot that did not get there, it would have taken at least
SLOWER = 1.4  # times the fastest on one seed: such a candidate may still be the fastest on the mean
FAR = 4.0  # times the fastest: slower candidates are not shown
SILENT = 10.0  # seconds between two lines on the progress
FACTORS = {1.0: 1.0, 0.5: 1.0, 2.0: 1.0, 0.25: 0.5}  # of the learning rate, each tried if the other is the best so far


def interval(rounds: float) -> int:
    """Rounds between two evaluations of a run that takes about so many; `reached` looks at half of them.

    >>> interval(40), interval(5), interval(math.inf)
    (2, 1, 5)
    """
    return max(1, round(rounds / 16)) if rounds < math.inf else 5


class Search:
    """Pilots under one cost.

    Args:
        cost: seconds of steps and messages.
        target: what every run is to reach.
        rounds: that a run may take.
        seed: of the first pilots; the best are run again with the following ones.
        local_steps: how many a round may have.
        pilot: runs one; a function that remembers saves the same runs under another cost.
        exchange: processor seconds of an exchange by method; a method that is not named has no work of its own.
        say: receives a line on the pilots from time to time.

    Attributes:
        factor: of the best learning rate of exact averages, by local steps.
        pilots: how many were run.
        refused: what an algorithm or a task refused, by candidate.
    """

    def __init__(
        self,
        cost: gossip.Cost,
        target: Target,
        rounds: int = 300,
        seed: int = 0,
        local_steps: Sequence[int] = (1, 4, 16),
        pilot: Callable[..., Reached] = pilot,
        *,
        exchange: Mapping[str, float] | None = None,
        say: Callable[[str], object] = lambda text: None,
    ) -> None:
        self.exchange = exchange or {}
        self.pilot = pilot
        self.cost, self.target, self.rounds, self.seed = cost, target, rounds, seed
        self.local_steps = sorted(local_steps)
        self._exact: dict[int, Reached] = {}
        self.factor: dict[int, float] = {}
        self.pilots, self.refused = 0, dict[str, str]()
        self.say, self._said = say, time.monotonic()
        self._ran = 0.0  # seconds of all pilots

    @property
    def least(self) -> dict[int, float]:
        """Rounds to the target with exact averages, by local steps."""
        return {steps: reached.rounds for steps, reached in self._exact.items()}

    def run(self, candidate: Candidate, seed: int, rounds: float, least: float) -> Reached:
        """One pilot of so many rounds at most, of which it needs about `least`."""
        self.pilots += 1
        rounds = math.ceil((1 + AROUND) * min(rounds, self.rounds))
        config = candidate.config(seed=seed, rounds=rounds, evaluate_every=interval(least))
        began = time.monotonic()
        reached = self.pilot(config, self.target, self.cost if candidate.asynchronous else None)
        self._ran += time.monotonic() - began
        return reached

    def progress(self, first: Found, left: int) -> None:
        """Say how many pilots are left and how long they will take, unless something was said just before."""
        if left and time.monotonic() - self._said > SILENT:
            self._said = time.monotonic()
            self.say(
                f"{self.pilots} pilots are done. Up to about {left} remain, which take {left * self._ran / self.pilots:.0f} s. "
                f"The fastest so far: {first.candidate.name}, {first.seconds:.3g} s"
            )

    def exact(self, base: Sequence[str]) -> None:
        """Find how many rounds exact averages need, and with which learning rate, for each number of local steps.

        More local steps are of use only if they save rounds. Raises ValueError if the target is never reached.
        """
        most = float(self.rounds)
        for steps in self.local_steps:
            first, best = Reached(), 1.0
            for factor, neighbour in FACTORS.items():
                if first.rounds < math.inf and best != neighbour:
                    continue
                tried = Candidate("", "", (*AVERAGES, *base), local_steps=steps, factor=factor)
                limit = min(most, first.rounds)
                first, best = min((first, best), (self.run(tried, self.seed, limit, limit), factor))
            if first.rounds == 0:
                raise ValueError(
                    f"target={self.target.value:g} of {self.target.metric} is reached before the first round. A plan needs a "
                    "target that takes training. Give a harder one."
                )
            if first.rounds < math.inf:
                self.factor[steps], self._exact[steps] = best, first
                most = first.rounds
        if not self.least:
            raise ValueError(
                f"target={self.target.value:g} of {self.target.metric} is not reached within {self.rounds} rounds, even by exact "
                "averages with the best learning rate. A plan needs a target that is. Give a lower one, or more rounds."
            )

    def messages(self, candidate: Candidate) -> Messages | Meetings:
        """What its rounds send."""
        config = candidate.config()
        found = messages(config, built(config))
        found.busy = self._busy(candidate.method)
        return found

    def _busy(self, method: str) -> float:
        """Of a method that was not measured, the most of its algorithm with other messages, or else the least of all."""
        alike = [s for name, s in self.exchange.items() if name.partition(",")[0] == method.partition(",")[0]]
        return self.exchange.get(method, max(alike, default=min(self.exchange.values(), default=0.0)))

    def averages(self, base: Sequence[str]) -> list[Found]:
        """The `entries` of the baselines, each with the fastest way to its averages."""
        found = []
        for name, baseline in BASELINES.items():
            if any((steps > 1) == baseline.local for steps in self.least):
                found += self.entries([Candidate(name, "", (*baseline.options, *base))])
        return found

    def _fastest_way(self, candidate: Candidate, sent: Messages | Meetings) -> Candidate:
        """The candidate with the fastest `by`, if it takes all-reduces and the cost does not time them as a server's."""
        if not isinstance(sent, Messages) or not (sent.averaged or sent.compressed) or self.cost.average == "server":
            return candidate
        by = gossip.fastest_average(self.cost, sent.n, sent.averaged or sent.compressed, compressed=not sent.averaged)
        if by == "graph":
            options = (*candidate.options, "topology=edges")
            return replace(candidate, by=by, options=options, made=graph_of_links(self.cost, sent.n))
        return replace(candidate, by=by) if sent.averaged else candidate  # a compressed average is direct anyway

    def baselines(self, found: Iterable[Found]) -> list[Found]:
        """Of each baseline among the candidates, the variant that may be the fastest, with a pilot."""
        firsts = one_of_each_pair(sorted((f for f in found if f.candidate.method in BASELINES), key=lambda f: f.bound))
        return [ran for f in firsts if (ran := self._pilot(f, FAR * self.least[f.candidate.local_steps]))]

    def entries(self, candidates: Iterable[Candidate]) -> list[Found]:
        """Each candidate with each number of local steps, with and without overlap.

        Those that cannot work go to `refused`, and of several names for one graph the first is taken.
        """
        found, known = [], set()
        for candidate in candidates:
            try:
                sent = self.messages(candidate)
                if (fastest := self._fastest_way(candidate, sent)) is not candidate:
                    candidate, sent = fastest, self.messages(fastest)
                if (candidate.method, sent.graph) not in known:
                    found += self._variants(candidate, sent)
                    known.add((candidate.method, sent.graph))
            except (gossip.Incompatible, ValueError) as error:
                self.refused[candidate.name] = str(error)
        return found

    def _variants(self, candidate: Candidate, sent: Messages | Meetings) -> list[Found]:
        found, baseline = [], BASELINES.get(candidate.method)
        overlaps = baseline.overlaps if baseline else not candidate.asynchronous
        messages_by_overlap = {False: sent}
        if overlaps and baseline:  # a large rounded average is sent whole with overlap, and otherwise in pieces
            messages_by_overlap[True] = self.messages(replace(candidate, overlap=True))
        elif overlaps:
            messages_by_overlap[True] = sent
        for steps, rounds in self.least.items():
            if baseline and (steps > 1) != baseline.local:
                continue
            least = FEWER * rounds * (baseline.fewest if baseline else 1.0)
            for overlap, recorded in messages_by_overlap.items():
                variant = replace(candidate, local_steps=steps, overlap=overlap, factor=self.factor[steps])
                found.append(Found(variant, recorded, recorded.per_round(self.cost, steps, overlap), least))
        return found

    def best(self, found: Iterable[Found], baselines: Sequence[Found], seeds: int = 8, shown: int = 5) -> list[Found]:
        """The fastest of each method and graph and the baselines, fastest first. The first has had a pilot of every seed, and the
        others as many as it took to see that they are slower. If fewer than `shown` raced, the next best get a pilot each."""
        found = [f for f in found if all(f.candidate != ran.candidate for ran in baselines)]
        first, *others = one_of_each_pair(self._raced([*baselines, *self._tried(found, seeds)], seeds))
        raced = [f for f in others if len(f.reached) > 1 or f.candidate.method in BASELINES]
        settled = {f.pair for f in (first, *raced)}  # the others may be faster with other local steps
        more = self._next(shown + len(baselines) - len(settled), [f for f in found if f.pair not in settled], first)
        return [first, *one_of_each_pair(sorted([*others, *more], key=lambda f: f.seconds))]

    def _next(self, count: int, found: Iterable[Found], first: Found) -> list[Found]:
        """So many of other methods and graphs with a pilot each, unless they take `FAR` times as long as the first."""
        limit, reached = FAR * first.seconds, list[Found]()
        for entry in one_of_each_pair(sorted(found, key=lambda f: f.bound))[: max(0, 2 * count)]:
            if len(reached) < count and entry.bound < limit < math.inf:
                ran = self._pilot(entry, limit / entry.per_round)
                reached += [on_the_seeds_of(ran, first)] if ran and ran.seconds < math.inf else []
        return reached

    def _raced(self, tried: Sequence[Found], seeds: int) -> list[Found]:
        """Fastest first, after all that are close have run with further seeds."""
        tried = sorted(tried, key=lambda f: f.seconds)
        limit = SLOWER * tried[0].seconds
        racing, out = [f for f in tried if f.seconds <= limit], [f for f in tried if f.seconds > limit]
        for count in range(2, seeds + 1):
            first, *others = sorted((self.again(f, count) for f in racing), key=lambda f: f.seconds)
            still = [may_be_faster(f, first, others) for f in others]
            racing = [first, *(f for f, may in zip(others, still) if may)]
            out += [f for f, may in zip(others, still) if not may]
            self.progress(first, len(racing) * (seeds - count))
        first, *others = racing
        if first.seconds == math.inf and any(f.seconds < math.inf for f in out):  # some seeds did not get there
            return [*self._raced(out, seeds), first]
        return [first, *sorted((on_the_seeds_of(f, first) for f in (*others, *out)), key=lambda f: f.seconds)]

    def _tried(self, found: Iterable[Found], seeds: int) -> list[Found]:
        """With a pilot each, those that are there and may be the fastest, which later runs with so many seeds."""
        waiting, tried, limit = list(found), list[Found](), math.inf
        while waiting:
            entry = _first(waiting)
            most = min(self.rounds, limit / entry.per_round)
            waiting = [f for f in waiting if f is not entry]
            ran = self._pilot(entry, most)
            if ran is None:
                continue
            if ran.seconds < math.inf:
                tried.append(ran)
                limit = min(limit, SLOWER * ran.seconds)
            informed = (f.informed(entry, min(ran.reached[0].rounds, MORE * most)) for f in waiting)
            waiting = [f for f in informed if f.bound <= limit]
            if tried:
                self.progress(min(tried, key=lambda f: f.seconds), len(waiting) + seeds)
        return tried

    def _pilot(self, found: Found, rounds: float) -> Found | None:
        """With its first pilot, of so many rounds at most; None if the algorithm does not work on this graph."""
        try:
            return replace(found, reached=(self.run(found.candidate, self.seed, rounds, found.least),))
        except gossip.Incompatible as error:
            self.refused[found.candidate.name] = str(error)
            return None

    def again(self, found: Found, seeds: int) -> Found:
        """With pilots of further seeds, until it has so many."""
        others = range(self.seed + len(found.reached), self.seed + seeds)
        most = 3 * max((r.rounds for r in found.reached), default=math.inf)
        more = [self.run(found.candidate, seed, most, found.least) for seed in others]
        return replace(found, reached=(*found.reached, *more))


def _first(waiting: Sequence[Found]) -> Found:
    """The one to try first. Pilots without compression and with few local steps take the shortest, and bound the others."""

    def effort(found: Found) -> tuple[bool, int]:
        return found.candidate.method != "D-PSGD", found.candidate.local_steps

    least = min(map(effort, waiting))
    return min((f for f in waiting if effort(f) == least), key=lambda f: f.bound)
