"""A budget of simulated seconds or megabytes, and the search for the longest run that stays within it."""

import logging
import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from itertools import count
from typing import Any, NamedTuple

import torch
from torch import Tensor

from gossip.clocks.asynchronous.run import AsynchronousRun
from gossip.network.payload import NotFinite
from gossip.run.dry_run import dry_run
from gossip.run.final_average import AverageCost, price_final_average
from gossip.run.lockstep import LockstepRun
from gossip.run.rehearsal import ModelWithoutData, extrapolate, has_own_compressor, has_own_exchange, remove_gradients
from graphs.numbers import NUMBER

log = logging.getLogger("gossip")
AXES = ("simulated", "megabytes")
MOST_ROUNDS = 1_000_000  # that a budget may buy
MOST_FREE_ROUNDS = 5_000  # in a row that cost nothing, before a budget counts as never spent
ROUNDING = 1e-9  # relative: three steps of 0.1 s are within 0.3 s, although their sum is not

AnyRun = LockstepRun | AsynchronousRun


@dataclass(frozen=True)
class Budget:
    """A limit on the simulated time or on the communication of a run.

    Args:
        axis: "simulated" for simulated seconds until the last worker has finished, or "megabytes" for the mean of what the
            workers have sent.
        amount: a finite number above 0.

    >>> import gossip
    >>> budget = gossip.Budget.parse("simulated:7.5")
    >>> budget.axis, budget.amount, str(budget.scaled(1 / 3))
    ('simulated', 7.5, 'simulated:2.5')
    """

    axis: str
    amount: float

    def __post_init__(self) -> None:
        if self.axis not in AXES:
            raise ValueError(
                f"budget={self.axis}:{self.amount} counts {self.axis!r}. A budget counts simulated seconds, or megabytes sent "
                "per worker. Write simulated:7.5 or megabytes:10."
            )
        if isinstance(self.amount, bool) or not isinstance(self.amount, NUMBER) or not 0 < self.amount < math.inf:
            raise ValueError(
                f"budget={self.axis}:{self.amount} has no finite amount above 0. It is what the run may cost. Write "
                f"{self.axis}:10, say."
            )

    @classmethod
    def parse(cls, text: "str | Budget") -> "Budget":
        """The budget that is written as "simulated:7.5" or "megabytes:10"."""
        if isinstance(text, Budget):
            return text
        axis, _, amount = str(text).partition(":")
        try:
            number = float(amount)
        except ValueError:
            raise ValueError(
                f"budget={text} is not of the form AXIS:NUMBER. A budget counts simulated seconds, or megabytes sent per worker. "
                "Write simulated:7.5 or megabytes:10."
            ) from None
        return cls(axis.strip(), number)

    def scaled(self, factor: float) -> "Budget":
        """This budget multiplied by a factor."""
        return replace(self, amount=factor * self.amount)

    def covers(self, cost: float) -> bool:
        """Whether a cost in this budget's unit is within the budget, up to rounding errors."""
        return cost <= self.amount * (1 + ROUNDING)

    def describe_miss(self, spent: float, round_cost: float) -> str:
        """A message if the run overspent the budget, or left enough for another round. Otherwise an empty string."""
        if not self.covers(spent):
            where = "above"
        elif self.amount - spent > round_cost + self.amount * ROUNDING:
            where = "more than a round below"
        else:
            return ""
        return f"the run has spent {self.axis}:{spent:.6g}, which is {where} its budget={self}"

    def __str__(self) -> str:
        return f"{self.axis}:{self.amount:.15g}"


class Fit(NamedTuple):
    """The rounds that a budget pays for, and the most that one round has cost in the trials."""

    rounds: int
    round_cost: float


class _NeedsGradients(Exception):
    """The size of a message depends on the numbers in it."""


def find_rounds(budget: Budget, start_run: Callable[[int], AnyRun], **options: Any) -> int:
    """The rounds of `fit_budget`."""
    return fit_budget(budget, start_run, **options).rounds


def fit_budget(
    budget: Budget,
    start_run: Callable[[int], AnyRun],
    *,
    depends_on_length: bool = False,
    depends_on_data: bool = False,
    rates_follow_length: bool = True,
    guess: int = 300,
    final_bits: Callable[[int], float] = lambda workers: 0.0,
    final_average: Tensor | None = None,
) -> Fit:
    """The largest number of rounds during which a run stays within a budget.

    A rehearsal without gradients finds it. If the messages depend on the data, the run itself is tried at several lengths,
    each with its own learning-rate schedule. The result then is a length that fits, while one round more does not. No such
    trial goes past its planned end.

    Args:
        start_run: makes a run that is planned for so many rounds, with all its workers in this process. It may be resumed.
        depends_on_length: whether the planned length changes the cost of a round, as a fault in the middle of the run does.
        depends_on_data: whether the gradients change it. Messages of variable length are noticed without this.
        rates_follow_length: whether the planned length changes the learning rates. If it changes nothing, one trial is enough.
        guess: the first length to try.
        final_bits: what each of so many workers sends after the last round.
        final_average: a model (d,). If it is given, the budget also pays for an all-reduce of such models after the last round.

    Raises:
        ValueError: the run lacks the budget's axis, or the budget buys no round, or more than a million.
    """
    search, guess = _Search(budget, start_run, final_bits, final_average), max(1, guess)
    with dry_run():
        if not depends_on_data:
            try:
                return Fit(search.rehearse(depends_on_length, guess), search.round_cost)
            except (_NeedsGradients, NotFinite):
                pass
        log.info("budget=%s: the cost may depend on the data, so the run is tried first", budget)
        if depends_on_length or rates_follow_length:
            return Fit(search.try_lengths(guess), search.round_cost)
        return Fit(search.try_once(guess), search.round_cost)


@dataclass
class _Search:
    """The trials of `fit_budget`. Each counts the rounds that the budget pays for in a run of some planned length."""

    budget: Budget
    start_run: Callable[[int], AnyRun]
    final_bits: Callable[[int], float]
    final_average: Tensor | None
    average_costs: dict[object, AverageCost] = field(default_factory=dict)  # by the workers and the cut links
    planned: int = 0  # of the latest trial with gradients
    estimate: int = 0  # of the rounds that the budget pays for, at the mean cost of a round in that trial
    round_cost: float = 0.0  # the most of any round so far

    def rehearse(self, depends_on_length: bool, guess: int) -> int:
        """The length by trials without gradients."""
        if not depends_on_length:
            return self.count_without_gradients(guess)
        guess = self.count_without_gradients(MOST_ROUNDS)
        return self.bracket(self.count_without_gradients, guess)

    def try_once(self, planned: int) -> int:
        """The length of a run that is the same whatever its planned length. One that diverges within its budget does so again."""
        try:
            return self.count_with_gradients(planned, has_end=False)
        except NotFinite:
            return self.estimate

    def try_lengths(self, guess: int) -> int:
        """The length by trials with gradients. If one diverges within the budget, the run gets its length and does so too."""
        try:
            return self.bracket(self.count_with_gradients, guess)
        except NotFinite:
            if self.planned != guess or self.estimate == guess:
                return self.planned
        try:  # the guess says nothing about a run of the right length, which has other learning rates
            return self.bracket(self.count_with_gradients, self.estimate)
        except NotFinite:
            return self.planned

    def bracket(self, count_rounds: Callable[[int], int], planned: int) -> int:
        """Try lengths until one fits and the next does not. What a trial could pay for is the next length to try."""
        fits, too_long = 0, MOST_ROUNDS + 1
        for trial in count():
            paid = count_rounds(planned)
            if paid >= planned:
                fits = planned
            else:
                too_long = planned
            if too_long == fits + 1:
                break
            # If that converges slowly, the least step grows until this is a bisection.
            step = min(2 ** max(0, trial - 3), (too_long - fits) // 2)
            planned = min(max(paid, fits + step), too_long - step)
        return fits

    def count_without_gradients(self, planned: int) -> int:
        """A trial that does not call the task."""
        run = self.start_run(planned)
        if isinstance(run, AsynchronousRun) and self.budget.axis == "simulated":
            final_seconds = self._read_final_cost(run)
            return self._count((seconds + final_seconds for seconds in _time_events(run)), run)
        is_unknown, has_data = (
            has_own_compressor(run.algorithm),
            not isinstance(getattr(run, "task", None), ModelWithoutData),
        )
        if has_own_exchange(run.algorithm) or (is_unknown and has_data):
            raise _NeedsGradients
        remove_gradients(run, noisy=is_unknown)
        costs = self._run_rounds(run, needs_fixed_sizes=True)
        if isinstance(run, LockstepRun):
            costs = extrapolate(costs, run, timed=self.budget.axis == "simulated")
        return self._count(costs, run)

    def count_with_gradients(self, planned: int, has_end: bool = True) -> int:
        """A trial of the run itself. It stops at its planned end, and estimates how many rounds the rest would pay for."""
        run, self.planned = self.start_run(planned), planned
        if isinstance(run, LockstepRun):
            run.gradient = torch.enable_grad()(run.gradient)
        done, before = _rounds_done(run), self._read_cost(run)
        self.estimate = 2 * max(planned, done)  # until a round has cost something

        def estimating(costs: Iterator[float]) -> Iterator[float]:
            for rounds, spent in enumerate(costs, 1):
                affordable = rounds * (self.budget.amount - before) / (spent - before) if spent > before else 2 * rounds
                self.estimate = done + max(rounds + 1, int(min(affordable, MOST_ROUNDS)))
                yield spent

        paid = self._count(estimating(self._run_rounds(run)), run, stop=planned if has_end else math.inf)
        return self.estimate if has_end and paid >= planned else paid

    def _run_rounds(self, run: AnyRun, needs_fixed_sizes: bool = False) -> Iterator[float]:
        """Advance a run round by round, and yield its cost so far, as its record would have it at the end."""
        if isinstance(run, LockstepRun) and self.budget.axis == "simulated" and run.simulated is None:
            raise ValueError(
                f"budget={self.budget} without a cost. Rounds in lockstep take simulated seconds only by a cost model. Give one "
                "(cost=wan in the command, cost=gossip.Cost(…) in Python), or a budget such as megabytes:10."
            )
        for round in count(_rounds_done(run) + 1):
            if isinstance(run, LockstepRun):
                run.advance_to(round)
            else:
                run.advance(updates=round * _updates_per_round(run))
            if needs_fixed_sizes and run.net.meter.varies:
                raise _NeedsGradients
            yield self._read_cost(run)

    def _read_cost(self, run: AnyRun) -> float:
        return read_cost(run, self.budget.axis, self.final_bits) + self._read_final_cost(run)

    def _read_final_cost(self, run: AnyRun) -> float:
        """Return the cost of the final average in the budget's unit, if the run were to end now."""
        if self.final_average is None:
            return 0.0
        network = (run.alive, run.cut) if isinstance(run, LockstepRun) else None
        if network not in self.average_costs:
            self.average_costs[network] = price_final_average(run, self.final_average)
        cost = self.average_costs[network]
        return cost.seconds if self.budget.axis == "simulated" else cost.bits / 8e6

    def _count(self, costs: Iterator[float], run: AnyRun, stop: float = math.inf) -> int:
        """The last round whose cost is within the budget, or `stop`. Refuses a budget that buys no round, or too many."""
        budget, first = self.budget, _rounds_done(run) + 1
        round, spent, last_paid = first - 1, 0.0, first - 1
        before = self._read_cost(run)
        while round < stop:
            cost = next(costs)
            self.round_cost, before = max(self.round_cost, cost - before), cost
            if not budget.covers(cost):
                break
            round += 1
            if cost > spent:
                spent, last_paid = cost, round
            if round - last_paid >= MOST_FREE_ROUNDS:
                what = "take no simulated time" if budget.axis == "simulated" else "send nothing"
                raise ValueError(
                    f"budget={budget}, but {MOST_FREE_ROUNDS:,} rounds in a row {what}. The run would never end. Give its length "
                    "in rounds, or a budget on the other axis."
                )
            # The first rounds say too little about the others.
            if round >= first + 256 and round == last_paid and round * budget.amount / spent > MOST_ROUNDS:
                raise ValueError(
                    f"budget={budget} buys about {round * budget.amount / spent:.2g} rounds. It may buy {MOST_ROUNDS:,}, as each "
                    "is rehearsed first. Give a smaller budget, or the length in rounds."
                )
        else:
            return round
        if round < first:
            raise ValueError(
                f"budget={budget} is spent before round {first} ends, at {budget.axis}:{cost:.6g}. A run makes whole rounds. "
                "Give a larger budget, or make a round cheaper."
            )
        return round


def read_cost(run: AnyRun, axis: str, final_bits: Callable[[int], float] = lambda workers: 0.0) -> float:
    """What a run with all its workers in this process has spent so far; `final_bits`: see `fit_budget`."""
    if axis == "simulated":
        return run.queue.time if isinstance(run, AsynchronousRun) else run.simulated or 0.0
    bits = run.bits if isinstance(run, LockstepRun) else run.net.meter.bits
    return (float(bits.double().mean()) + final_bits(len(bits))) / 8e6


def _updates_per_round(run: AsynchronousRun) -> int:
    return run.graph.n * run.queue.local_steps


def _rounds_done(run: AnyRun) -> int:
    return run.round if isinstance(run, LockstepRun) else run.queue.updates // _updates_per_round(run)


def _time_events(run: AsynchronousRun) -> Iterator[float]:
    """The virtual time at the end of each round. The event queue knows it alone, so no event is carried out."""
    queue, updates = run.queue, _updates_per_round(run)
    for round in count(_rounds_done(run) + 1):
        while queue.updates < round * updates:
            queue.advance()
        yield queue.time
