"""Compares every setting with a baseline: differences paired over seeds, and speed-ups to a target."""

from collections import defaultdict
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from experiments.comparison import curves
from experiments.comparison.statistics import Stat, difference, ratio
from experiments.record.keys import higher_is_better
from experiments.record.records import Run


def add(
    rows: list[dict[str, Any]],
    members: Mapping[str, list[Run]],
    baseline: str,
    key: str,
    xs: list[str],
    target: float | None,
    at: tuple[str, float] | None,
) -> list[str]:
    """Add the columns to the rows; returns notes with their meaning and with the settings that are surely better or worse.

    Raises ValueError if no row, or more than one, has the baseline's name.
    """
    base = match(baseline, list(members))

    def final(run: Run) -> float | None:
        return curves.value(run, key, curves.end(run, at))

    def cost(x: str, run: Run) -> float | None:
        return curves.value(run, x, curves.reached(run, key, target, at)) if target is not None else None

    verdicts: dict[str, list[str]] = defaultdict(list)
    base_values = _by_seed(members[base], final)
    base_costs = {x: _by_seed(members[base], partial(cost, x)) for x in xs} if target is not None else {}
    for row in rows:
        runs, label = members[row["label"]], row["label"]
        empty = Stat(float("nan"), float("nan"), 0, 0)
        row["difference"] = stat = empty if label == base else difference(_by_seed(runs, final), base_values)
        if label != base:
            certain = stat.n > 1 and abs(stat.mean) > stat.error
            better = (stat.mean > 0) == higher_is_better(key)
            verdicts["no difference shown" if not certain else "better" if better else "worse"].append(label)
        for x, base_cost in base_costs.items():
            row[f"speed-up in {x}"] = empty if label == base else ratio(_by_seed(runs, partial(cost, x)), base_cost)
    order = ("better", "worse", "no difference shown")
    summary = "; ".join(f"{verdict}: {', '.join(verdicts[verdict])}" for verdict in order if verdicts[verdict])
    notes = [f"difference: {key} less that of {base}, paired over seeds; {summary}"]
    if target is not None:
        notes.append(
            f"speed-up: how many times less than {base} it took to reach {target:g}, of the seeds at which both did"
        )
    return notes


def match(name: str, labels: list[str]) -> str:
    """The label with this name, or the only one that begins with it.

    >>> match("dpsgd", ["DPSGD ring", "Choco ring"])
    'DPSGD ring'
    """
    wanted = name.casefold()
    matches = [v for v in labels if v.casefold() == wanted] or [v for v in labels if v.casefold().startswith(wanted)]
    matches = matches or [
        v for v in labels if wanted.startswith(f"{v.casefold()} ")
    ]  # with a graph that it does not use
    if len(matches) != 1:
        count = f"{len(matches)} rows begin" if matches else "no row begins"
        raise ValueError(f"baseline={name}: {count} with it. The rows are: {', '.join(labels)}.")
    return matches[0]


def _by_seed(runs: list[Run], value: Callable[[Run], float | None]) -> dict[str, float]:
    """The values of runs by seed; the mean for several runs with one seed."""
    by_seed = defaultdict(list)
    for run in runs:
        if (number := value(run)) is not None:
            by_seed[str(run.config.get("seed"))].append(number)
    return {seed: sum(numbers) / len(numbers) for seed, numbers in by_seed.items()}
