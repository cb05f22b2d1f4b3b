"""Decides by significance tests over the seeds which rows of a table are bold or get an asterisk.

Two rows differ significantly if the 95 % interval of their difference excludes zero, see `statistics.difference`. A single
seed gives no interval, and is never significant. Nor are two rows whose seeds changed nothing, except in a cost. A row with a run
that diverged, did not finish or missed the target is not tested, because its mean covers only the successful runs.
"""

import math
from collections.abc import Mapping
from dataclasses import replace
from typing import TypeVar

from experiments.comparison.note import Note
from experiments.comparison.stats.statistics import Stat, estimate_difference, is_constant

Name = TypeVar("Name")
ENOUGH_SEEDS = 5
_ROUNDING = 1e-9  # sums in another order give equal costs that differ in their last digits


def is_testable(stat: Stat) -> bool:
    """Return whether a cell can be tested for significance.

    It needs at least two seeds, all finished with a finite value, and must not be excluded by `without_claim`.
    """
    return stat.sample.unbiased and len(stat.sample.by_seed) > 1


def least_gain(ours: Stat, theirs: Stat, grows: bool) -> float:
    """Return the lower bound of the 95 % confidence interval of how much better `ours` is than `theirs`.

    It is positive if `ours` is significantly better, zero if both are equal at every seed, and NaN if they cannot be tested.

    Args:
        grows: a higher value is better, as for an accuracy; False for a loss or a cost.
    """
    if not (is_testable(ours) and is_testable(theirs)):
        return math.nan
    mean, half_width, _ = estimate_difference(ours.sample.by_seed, theirs.sample.by_seed, is_cost=ours.sample.is_cost)
    gain = (mean if grows else -mean) - half_width
    if abs(gain) <= _ROUNDING * max(abs(ours.mean), abs(theirs.mean)):
        return 0.0
    return gain


def judge(ours: Stat, theirs: Stat, grows: bool) -> str:
    """Test `ours` against `theirs`, and return "better", "worse", "no difference shown", or "not judged" if a run failed."""
    if not (ours.sample.unbiased and theirs.sample.unbiased):
        return "not judged"
    if least_gain(ours, theirs, grows) > 0:
        return "better"
    if least_gain(theirs, ours, grows) > 0:
        return "worse"
    return "no difference shown"


def find_leading(stats: Mapping[Name, Stat], grows: bool) -> list[Name]:
    """Return the leader's name, followed by those that are not significantly worse. The list is empty if none can be tested.

    The leader has the best mean among those that no other beats. So a mean that is high only because the hard seeds are
    missing from it does not lead.

    >>> runs = {"a": [0.80, 0.90, 0.85], "b": [0.81, 0.88, 0.85], "c": [0.79, 0.89, 0.84]}
    >>> find_leading({name: Stat.over(values, seeds=[0, 1, 2]) for name, values in runs.items()}, grows=True)
    ['a', 'b']
    """
    ranked = _rank_testable(stats, grows)
    if not ranked:
        return []

    def beats(winner: Name, loser: Name) -> bool:
        return least_gain(stats[winner], stats[loser], grows) > 0

    unbeaten = (name for name in ranked if not any(beats(rival, name) for rival in ranked))
    leader = next(unbeaten, ranked[0])  # rows with different seeds can beat each other in a circle
    return [leader, *(name for name in ranked if name != leader and not beats(leader, name))]


def mark_costs(stats: Mapping[Name, Stat]) -> dict[Name, Stat]:
    """Return the cells as costs, whose differences count even if all seeds give the same."""
    return {name: replace(stat, sample=stat.sample._replace(is_cost=True)) for name, stat in stats.items()}


def find_undominated(costs: Mapping[Name, Stat], qualities: Mapping[Name, Stat], grows: bool) -> list[Name]:
    """Return the names on the Pareto front of cost and quality.

    A name is excluded if a rival is, with 95 % confidence, at least as good in both and better in one.
    """
    costs = mark_costs(costs)
    rivals = _rank_testable(qualities, grows)

    def dominates(rival: Name, name: Name) -> bool:
        saving = least_gain(costs[rival], costs[name], grows=False)
        if not saving >= 0:
            return False
        gain = least_gain(qualities[rival], qualities[name], grows)
        return gain >= 0 and (gain > 0 or saving > 0)

    candidates = [name for name in costs if costs[name].sample.unbiased and qualities[name].sample.unbiased]
    return [name for name in candidates if not any(dominates(rival, name) for rival in rivals)]


def find_trade_offs(costs: Mapping[Name, Stat], qualities: Mapping[Name, Stat], grows: bool) -> list[Name]:
    """Return the names that are significantly better than every cheaper one, and significantly cheaper than every better one.

    Unlike in `find_undominated`, the costlier of two rows bears the burden of proof. So few seeds give fewer marks, not more.
    The list is empty if it would hold every name that can be tested.

    >>> summarize = lambda runs: {name: Stat.over(values, seeds=[0, 1, 2]) for name, values in runs.items()}
    >>> costs = summarize({"cheap": [1, 1, 1], "level": [28, 28, 28], "better": [30, 30, 30]})
    >>> qualities = summarize({"cheap": [80, 90, 85], "level": [82, 89, 85], "better": [87, 96, 91]})
    >>> find_trade_offs(costs, qualities, grows=True)
    ['cheap', 'better']
    >>> del costs["level"]
    >>> find_trade_offs(costs, qualities, grows=True)
    []
    """
    costs = mark_costs(costs)
    names = [name for name in costs if is_testable(costs[name]) and is_testable(qualities[name])]

    def is_cheaper(name: Name, other: Name) -> bool:
        return least_gain(costs[name], costs[other], grows=False) > 0

    def is_better(name: Name, other: Name) -> bool:
        return least_gain(qualities[name], qualities[other], grows) > 0

    def holds_against(name: Name, rival: Name) -> bool:
        if is_cheaper(rival, name):
            return is_better(name, rival)
        return is_cheaper(name, rival) or not is_better(rival, name)

    marked = [name for name in names if all(holds_against(name, rival) for rival in names)]
    return marked if len(marked) < len(names) else []


def _rank_testable(stats: Mapping[Name, Stat], grows: bool) -> list[Name]:
    testable = [name for name, stat in stats.items() if is_testable(stat)]
    return sorted(testable, key=lambda name: stats[name].mean, reverse=grows)


def describe_seeds(stats: Mapping[str, Stat], advice: str = "") -> list[str]:
    """Return notes on the rows that have few seeds, or that lack some seeds of other rows. `advice` is for those with one."""
    seeds = {label: frozenset(stat.sample.by_seed) for label, stat in stats.items() if stat.n}
    notes: list[str] = []

    def name_rows(labels: list[str]) -> str:
        return "every row" if len(labels) == len(seeds) else join_labels(labels)

    if single := [label for label in seeds if len(seeds[label]) == 1]:
        fact = "significance cannot be tested with one seed, so such a row is never marked"
        notes.append(Note(f"one seed in {name_rows(single)}: {fact}", advice or f"Run {ENOUGH_SEEDS} seeds or more"))
    if few := [label for label in seeds if 1 < len(seeds[label]) < ENOUGH_SEEDS]:
        notes.append(
            f"fewer than {ENOUGH_SEEDS} seeds in {name_rows(few)}: "
            "a difference may be due to chance, and a real one may be missed"
        )
    all_seeds = frozenset().union(*seeds.values())
    if lacking := [label for label in seeds if seeds[label] != all_seeds]:
        notes.append(
            f"some of the {len(all_seeds)} seeds are missing from {name_rows(lacking)}, so the means are over different "
            "seeds. Two rows are compared on the seeds that they share, or by Welch's unpaired test if they share few"
        )
    return notes


def find_constant(stats: Mapping[Name, Stat]) -> list[Name]:
    """Return the rows that each have one value for all seeds, unless there is no difference between them to judge."""
    samples = {label: stat.sample for label, stat in stats.items() if is_testable(stat) and not stat.sample.is_cost}
    constant = [label for label, sample in samples.items() if is_constant(sample.by_seed)]
    return constant if len({f"{stats[label].mean:.12g}" for label in constant}) > 1 else []


def describe_constant(stats: Mapping[str, Stat], metric: str) -> list[str]:
    """Return a note if rows differ in a metric, but each has one value for all seeds."""
    constant = find_constant(stats)
    if not constant:
        return []
    rows = "any row" if len(constant) == len(stats) else join_labels(constant)
    fact = f"{metric}: the seeds changed nothing in {rows}, so no difference between these rows counts as significant"
    return [Note(fact, kind="cells")]


def describe_leading(stats: Mapping[str, Stat], metric: str, grows: bool) -> list[str]:
    """Return a note that names the best row in a metric, and any rows that are not significantly worse."""
    if sum(map(is_testable, stats.values())) < 2:
        return []
    leader, *tied = find_leading(stats, grows)
    if tied:
        verdict = f"leads, but is not significantly better (95 %) than {join_labels(tied)}"
    else:
        others = "every other row" if all(map(is_testable, stats.values())) else "every row that can be tested"
        verdict = f"is significantly better (95 %) than {others}"
    return [Note(f"{metric}: {leader} {verdict}", kind="author")]


def join_labels(labels: list[str], most: int = 8, separator: str = ", ") -> str:
    """Join the first `most` labels for use in a sentence, and count the rest.

    >>> join_labels(["a", "b", "c"], most=2)
    'a, b and 1 more'
    """
    text = separator.join(labels[:most])
    return f"{text} and {len(labels) - most} more" if len(labels) > most else text
