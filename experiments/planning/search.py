"""Searches for the fastest candidate, running pilots (short simulated runs) only for those that could still win.

A run takes τ K seconds, where τ is the time per round and K the number of rounds to the target. τ follows from the messages
alone, whereas K needs a pilot. The most promising candidates are tried first, and one is skipped if τ times the largest lower
bound on its K rules out that it beats the fastest so far. The bounds are that gossip needs at least as many rounds as exact
averaging, and that compression on the same graph saves no rounds, see `Found.informed`. DiLoCo may need fewer, see `Baseline`.

Candidates that are close after one pilot enter a race: all run with the next seed, until one is ahead of the others. They are
compared on the same seeds, because some seeds are hard for all.
"""

import math
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace

import gossip
from experiments.planning.candidates import AVERAGES, BASELINES, Candidate
from experiments.planning.found import FEWER, Found, may_be_faster, on_the_seeds_of, one_of_each_pair
from experiments.planning.method_warnings import keep_lag_warning, list_start_warnings
from experiments.planning.pilot import AROUND, Reached, Target, built, pilot
from experiments.planning.replay import Meetings, Messages, messages
from gossip.cost.collectives import graph_of_links

MORE = 1.1  # a pilot that missed the target is assumed to need at least this multiple of its round limit
SLOWER = 1.4  # a candidate within this factor of the fastest on one seed may still be the fastest on average
FAR = 4.0  # candidates that are slower than the fastest by more than this factor are not shown
SILENT = 10.0  # minimum seconds between two progress messages
# Learning rate multiplier → the multiplier that must be the best so far for it to be tried.
FACTORS = {1.0: 1.0, 0.5: 1.0, 2.0: 1.0, 0.25: 0.5}


def interval(rounds: float) -> int:
    """Return the evaluation interval for a run of about `rounds` rounds.

    It gives about 16 evaluations, and `reached` smooths over half that many.

    >>> interval(40), interval(5), interval(math.inf)
    (2, 1, 5)
    """
    return max(1, round(rounds / 16)) if rounds < math.inf else 5


class Search:
    """Runs pilots (short simulated runs) to find the candidate that reaches a target fastest under one cost model.

    Args:
        cost: the durations of steps and messages.
        target: the value of a metric that every run should reach.
        rounds: the maximum number of rounds to the target.
        seed: the seed of each candidate's first pilot. The best candidates run again with the following seeds.
        local_steps: the numbers of local steps per round to try.
        pilot: the function that runs a pilot. A caching one avoids repeating the same runs under another cost model.
        exchange: method → CPU seconds per exchange. A missing method gets the time of the slowest variant of its
            algorithm, or else that of the fastest method.
        say: called with a progress message from time to time.

    Attributes:
        factor: number of local steps → the best learning rate multiplier for exact averaging.
        pilots: the number of pilots so far.
        refused: candidate → the error with which its algorithm or the task rejected it.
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
        self.cost = cost
        self.target = target
        self.rounds = rounds
        self.seed = seed
        self.local_steps = sorted(local_steps)
        self._exact: dict[int, Reached] = {}
        self.factor: dict[int, float] = {}
        self.pilots = 0
        self.refused: dict[str, str] = {}
        self._lag_warnings: dict[str, str] = {}  # by the candidate's name
        self.say = say
        self._said = time.monotonic()  # the time of the last progress message
        self._ran = 0.0  # total wall-clock seconds spent in pilots

    @property
    def least(self) -> dict[int, float]:
        """The rounds that exact averaging needs to reach the target, for each number of local steps."""
        return {steps: reached.rounds for steps, reached in self._exact.items()}

    def run(self, candidate: Candidate, seed: int, rounds: float, least: float) -> Reached:
        """Run one pilot that may take up to `rounds` rounds. `least` estimates its rounds, and sets how often it is evaluated."""
        self.pilots += 1
        rounds = math.ceil((1 + AROUND) * min(rounds, self.rounds))
        config = candidate.config(seed=seed, rounds=rounds, evaluate_every=interval(least))
        began = time.monotonic()
        with keep_lag_warning(self._lag_warnings, candidate.name):
            reached = self.pilot(config, self.target, self.cost if candidate.asynchronous else None)
        self._ran += time.monotonic() - began
        return reached

    def list_warnings(self, candidate: Candidate) -> list[str]:
        """Return the warnings that a candidate's run would give at its start, and that of its pilots."""
        return [*list_start_warnings(candidate), *filter(None, [self._lag_warnings.get(candidate.name)])]

    def progress(self, first: Found, left: int) -> None:
        """Report the remaining pilots, their estimated time and the current leader, at most once every `SILENT` seconds."""
        if left and time.monotonic() - self._said > SILENT:
            self._said = time.monotonic()
            seconds_left = left * self._ran / self.pilots
            self.say(
                f"{self.pilots} pilots are done. Up to about {left} remain (an estimated {seconds_left:.0f} s). "
                f"The fastest so far: {first.candidate.name}, {first.seconds:.3g} s"
            )

    def exact(self, base: Sequence[str]) -> None:
        """Find the best learning rate of exact averaging, and its rounds to the target, for each number of local steps.

        More local steps are of use only if they save rounds. Raises ValueError if the target is never reached.
        """
        max_rounds = float(self.rounds)
        for steps in self.local_steps:
            fastest = Reached()
            best_factor = 1.0
            for factor, neighbour in FACTORS.items():
                if fastest.rounds < math.inf and best_factor != neighbour:
                    continue
                candidate = Candidate("", "", (*AVERAGES, *base), local_steps=steps, factor=factor)
                limit = min(max_rounds, fastest.rounds)
                result = self.run(candidate, self.seed, limit, limit)
                fastest, best_factor = min((fastest, best_factor), (result, factor))
            if fastest.rounds == 0:
                raise ValueError(
                    f"target={self.target.value:g} of {self.target.metric} is reached before the first round, without any "
                    "training. Choose a harder target."
                )
            if fastest.rounds < math.inf:
                self.factor[steps] = best_factor
                self._exact[steps] = fastest
                max_rounds = fastest.rounds
        if not self.least:
            raise ValueError(
                f"target={self.target.value:g} of {self.target.metric} is not reached within {self.rounds} rounds, even by exact "
                "averaging with the best learning rate. Choose an easier target, or allow more rounds."
            )

    def messages(self, candidate: Candidate) -> Messages | Meetings:
        """Record the messages that a candidate sends in each round, together with its CPU time per exchange."""
        config = candidate.config()
        recorded = messages(config, built(config))
        recorded.busy = self._get_exchange_seconds(candidate.method)
        return recorded

    def _get_exchange_seconds(self, method: str) -> float:
        """Return a method's CPU seconds per exchange.

        If it was not measured, use the slowest variant of the same algorithm, or else the fastest of all methods.
        """
        algorithm = method.partition(",")[0]
        variants = [seconds for name, seconds in self.exchange.items() if name.partition(",")[0] == algorithm]
        fallback = max(variants, default=min(self.exchange.values(), default=0.0))
        return self.exchange.get(method, fallback)

    def averages(self, base: Sequence[str]) -> list[Found]:
        """Return the search entries of all baselines, each with the fastest all-reduce algorithm for the links."""
        entries = []
        for name, baseline in BASELINES.items():
            if any((steps > 1) == baseline.local for steps in self.least):
                entries += self.entries([Candidate(name, "", (*baseline.options, *base))])
        return entries

    def _fastest_way(self, candidate: Candidate, sent: Messages | Meetings) -> Candidate:
        """Return the candidate with the fastest all-reduce algorithm (`by`) for the links.

        It is unchanged if it uses no all-reduce, or if the cost model times averages as those of a parameter server.
        """
        if not isinstance(sent, Messages) or not (sent.averaged or sent.compressed) or self.cost.average == "server":
            return candidate
        by = gossip.fastest_average(self.cost, sent.n, sent.averaged or sent.compressed, compressed=not sent.averaged)
        if by == "graph":
            options = (*candidate.options, "topology=edges")
            return replace(candidate, by=by, options=options, made=graph_of_links(self.cost, sent.n))
        return replace(candidate, by=by) if sent.averaged else candidate  # a compressed average is direct anyway

    def baselines(self, found: Iterable[Found]) -> list[Found]:
        """Run one pilot for each baseline in `found`, on its variant with the lowest bound on time, and return the results."""
        variants = sorted(
            (entry for entry in found if entry.candidate.method in BASELINES), key=lambda entry: entry.bound
        )
        results = []
        for entry in one_of_each_pair(variants):
            if result := self._run_first_pilot(entry, FAR * self.least[entry.candidate.local_steps]):
                results.append(result)
        return results

    def entries(self, candidates: Iterable[Candidate]) -> list[Found]:
        """Expand the candidates into an entry for each number of local steps, with and without overlap, and time their rounds.

        Candidates that cannot run are recorded in `refused`. If several names stand for the same graph, the first is kept.
        """
        entries = []
        seen = set()
        for candidate in candidates:
            try:
                sent = self.messages(candidate)
                if (fastest := self._fastest_way(candidate, sent)) is not candidate:
                    candidate = fastest
                    sent = self.messages(fastest)
                if (candidate.method, sent.graph) not in seen:
                    entries += self._list_variants(candidate, sent)
                    seen.add((candidate.method, sent.graph))
            except (gossip.Incompatible, ValueError) as error:
                self.refused[candidate.name] = str(error)
        return entries

    def _list_variants(self, candidate: Candidate, sent: Messages | Meetings) -> list[Found]:
        variants = []
        baseline = BASELINES.get(candidate.method)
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
                variants.append(Found(variant, recorded, recorded.per_round(self.cost, steps, overlap), least))
        return variants

    def best(self, found: Iterable[Found], baselines: Sequence[Found], seeds: int = 8, shown: int = 5) -> list[Found]:
        """Run the search, and return the best variant of each method and graph together with the baselines, fastest first.

        The winner runs a pilot with every seed, and the others only until they are shown to be slower. If fewer than `shown`
        candidates raced, the next best get one pilot each.
        """
        found = [entry for entry in found if all(entry.candidate != baseline.candidate for baseline in baselines)]
        winner, *others = one_of_each_pair(self._race([*baselines, *self._screen(found, seeds)], seeds))
        raced = [entry for entry in others if len(entry.reached) > 1 or entry.candidate.method in BASELINES]
        settled = {entry.pair for entry in (winner, *raced)}  # the others may be faster with other local steps
        unsettled = [entry for entry in found if entry.pair not in settled]
        runners_up = self._try_runners_up(shown + len(baselines) - len(settled), unsettled, winner)
        return [winner, *one_of_each_pair(sorted([*others, *runners_up], key=lambda entry: entry.seconds))]

    def _try_runners_up(self, count: int, found: Iterable[Found], first: Found) -> list[Found]:
        """Run one pilot each for the next most promising methods and graphs, and return up to `count` that reach the target.

        Candidates that take `FAR` times as long as the winner `first` are left out.
        """
        limit = FAR * first.seconds
        reached: list[Found] = []
        for entry in one_of_each_pair(sorted(found, key=lambda f: f.bound))[: max(0, 2 * count)]:
            if len(reached) < count and entry.bound < limit < math.inf:
                result = self._run_first_pilot(entry, limit / entry.per_round)
                if result and result.seconds < math.inf:
                    reached.append(on_the_seeds_of(result, first))
        return reached

    def _race(self, tried: Sequence[Found], seeds: int) -> list[Found]:
        """Run more seeds for the candidates that are close to the fastest, until they are shown to be slower.

        Returns all candidates, fastest first.
        """
        tried = sorted(tried, key=lambda f: f.seconds)
        limit = SLOWER * tried[0].seconds
        racing = [entry for entry in tried if entry.seconds <= limit]
        eliminated = [entry for entry in tried if entry.seconds > limit]
        for count in range(2, seeds + 1):
            leader, *others = sorted((self.again(f, count) for f in racing), key=lambda f: f.seconds)
            keeps_racing = [may_be_faster(f, leader, others) for f in others]
            racing = [leader, *(f for f, keeps in zip(others, keeps_racing) if keeps)]
            eliminated += [f for f, keeps in zip(others, keeps_racing) if not keeps]
            self.progress(leader, len(racing) * (seeds - count))
        leader, *others = racing
        # If the leader missed the target with some seed, the eliminated candidates get another chance.
        if leader.seconds == math.inf and any(entry.seconds < math.inf for entry in eliminated):
            return [*self._race(eliminated, seeds), leader]
        return [leader, *sorted((on_the_seeds_of(f, leader) for f in (*others, *eliminated)), key=lambda f: f.seconds)]

    def _screen(self, found: Iterable[Found], seeds: int) -> list[Found]:
        """Run one pilot for each candidate that could still be the fastest, and return those that reach the target.

        `seeds` is only used to estimate the remaining pilots in progress messages.
        """
        waiting = list(found)
        tried: list[Found] = []
        max_seconds = math.inf
        while waiting:
            entry = _choose_next(waiting)
            max_rounds = min(self.rounds, max_seconds / entry.per_round)
            waiting = [other for other in waiting if other is not entry]
            result = self._run_first_pilot(entry, max_rounds)
            if result is None:
                continue
            if result.seconds < math.inf:
                tried.append(result)
                max_seconds = min(max_seconds, SLOWER * result.seconds)
            informed = (other.informed(entry, min(result.reached[0].rounds, MORE * max_rounds)) for other in waiting)
            waiting = [other for other in informed if other.bound <= max_seconds]
            if tried:
                self.progress(min(tried, key=lambda other: other.seconds), len(waiting) + seeds)
        return tried

    def _run_first_pilot(self, found: Found, rounds: float) -> Found | None:
        """Run a candidate's first pilot for up to `rounds` rounds, and return the updated entry.

        Returns None if the algorithm does not work on the candidate's graph.
        """
        try:
            return replace(found, reached=(self.run(found.candidate, self.seed, rounds, found.least),))
        except gossip.Incompatible as error:
            self.refused[found.candidate.name] = str(error)
            return None

    def again(self, found: Found, seeds: int) -> Found:
        """Run the candidate with more seeds until it has `seeds` results, and return the updated `Found`."""
        new_seeds = range(self.seed + len(found.reached), self.seed + seeds)
        max_rounds = 3 * max((result.rounds for result in found.reached), default=math.inf)
        results = [self.run(found.candidate, seed, max_rounds, found.least) for seed in new_seeds]
        return replace(found, reached=(*found.reached, *results))


def _choose_next(waiting: Sequence[Found]) -> Found:
    """Choose the candidate whose pilot runs next.

    Those without compression and with few local steps come first: their pilots are the shortest, and give bounds for the
    others.
    """

    def effort(found: Found) -> tuple[bool, int]:
        return found.candidate.method != "D-PSGD", found.candidate.local_steps

    least = min(map(effort, waiting))
    return min((f for f in waiting if effort(f) == least), key=lambda f: f.bound)
