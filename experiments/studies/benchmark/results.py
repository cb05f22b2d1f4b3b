"""The benchmark's results: their files and their tables.

The `.jsonl` files in this folder are the study's output, one for each scenario that has been run. The manual's tables are made
from them, and a new entry is shown beside them. The files `*_alternatives.jsonl` hold the workers' accuracy with other options of
DiLoCo, on the seeds of the retuned rings.
"""

import json
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from experiments.comparison.tables.standings import Standing, format_cost, format_standings, format_value, rank_entries
from experiments.comparison.tables.table import markdown
from experiments.studies.benchmark.entries import CEILING
from experiments.studies.benchmark.protocol import Scenario
from experiments.studies.benchmark.setups import COLUMNS

FORMAT = 2  # a line of the first format ends with `scores`
COSTS = {"epoch": "epochs", "megabytes": "MB sent", "simulated": "seconds"}


class Result(NamedTuple):
    """The tuned options and the scores of one entry in one scenario.

    Attributes:
        options: the entry's overrides after tuning.
        trials: the number of tuning trials, without `Scenario.prior_trials`. A search that converges may stop early.
        validation: the metric of the chosen trial.
        scores: metric or cost → seed → final value, None if the run diverged.
        setup: its optimizer, graph and so on, in words.
        stress: what short runs at a higher learning rate have shown.
        commits: the library's commits that produced the runs.
        processor: the kind of CPU, on which rounding errors depend.
    """

    key: str
    name: str
    options: list[str]
    trials: int
    validation: float
    scores: dict[str, dict[str, float | None]]
    setup: dict[str, str] | None = None
    stress: list[str] | None = None
    commits: list[str] | None = None
    processor: str | None = None


def save_results(results: Sequence[Result], path: Path) -> None:
    """Write one result per line."""
    lines = (json.dumps({"format": FORMAT, **result._asdict()}) + "\n" for result in results)
    path.write_text("".join(lines), encoding="utf-8")


def load_results(scenario: str, folder: Path = Path(__file__).parent) -> list[Result]:
    """Load a scenario's results from `folder`, by default the packaged ones. The list is empty if it has not been run."""
    path = folder / f"{scenario}.jsonl"
    if not path.exists():
        return []
    try:
        lines = list(map(json.loads, path.read_text(encoding="utf-8").splitlines()))
        newest = max([FORMAT, *(line.get("format", 1) for line in lines)])
        if newest == FORMAT:
            return [Result(**{field: line[field] for field in Result._fields if field in line}) for line in lines]
    except (ValueError, AttributeError, TypeError) as error:
        raise ValueError(
            f"{path} cannot be read ({error!r}). Delete it and run {scenario} again to rebuild it from the run records."
        ) from None
    raise ValueError(f"{path} has format {newest}. This release reads formats up to {FORMAT}. Install a newer one.")


def rank_results(scenario: Scenario, results: Sequence[Result], *, averaged: bool = False) -> list[Standing]:
    """Rank the entries from best to worst, and compare each with the best. The ceiling comes last, and does not compete.

    Args:
        averaged: rank by the average of the workers' models, which no gossip worker holds, instead of by the workers' own models.
    """
    metric = f"eval/{'average' if averaged else 'mean'}/{scenario.metric}"

    def rank(subset: Sequence[Result], baseline: str | None = None) -> list[Standing]:
        scores = {result.name: {key: result.scores[key] for key in (metric, *COSTS)} for result in subset}
        return rank_entries(scores, metric, baseline=baseline, scale=100 if scenario.metric == "accuracy" else 1)

    ceilings = {result.name for result in results if result.key == CEILING}
    rivals = [result for result in results if result.key != CEILING]
    if not rivals:
        return rank(results)
    standings = rank(rivals)
    with_ceiling = rank(results, standings[0].reference)
    return standings + [replace(standing, leading=False) for standing in with_ceiling if standing.name in ceilings]


def format_results(scenario: Scenario, results: Sequence[Result], costs: Sequence[str] = tuple(COSTS)) -> str:
    """Format a Markdown table with the scores of the workers' models and of their average, the `costs` and the setups."""
    if scenario.metric == "accuracy":
        title = "workers' accuracy, %"
        digits = 2
    else:
        title = "workers' loss"
        digits = 3
    standings = rank_results(scenario, results)
    averaged = {standing.name: standing.value for standing in rank_results(scenario, results, averaged=True)}
    without_costs = [replace(standing, costs={}) for standing in standings]
    head, rule, *rows = format_standings(without_costs, {standings[0].metric: title}, digits).splitlines()
    setups = {result.name: result.setup or {} for result in results}
    titles = ["averaged model", *(COSTS[key] for key in costs), *COLUMNS]
    lines = [f"{head} {' | '.join(titles)} |", rule + "---:|" * (1 + len(costs)) + "---|" * len(COLUMNS)]
    for row, standing in zip(rows, standings):
        cells = [format_value(averaged[standing.name], digits)]
        cells += [format_cost(standing.costs[key]) for key in costs]
        cells += [markdown(setups[standing.name].get(column, "–")) for column in COLUMNS]
        lines.append(f"{row} {' | '.join(cells)} |")
    return "\n".join(lines)


def format_options(results: Sequence[Result]) -> str:
    """Format the tuned options, one line per entry."""
    return "\n".join(f"{markdown(result.name)}: {' '.join(result.options)}" for result in results)


def _describe_steps_back(results: Sequence[Result]) -> list[str]:
    """Return a note for each entry whose tuned learning rate the stress test has lowered, or has found unstable."""
    notes = []
    for result in results:
        if steps := [text for text in result.stress or () if text.startswith("stepped back") or "may diverge" in text]:
            notes.append(f"note: {markdown(result.name)}, stress test: {'; '.join(steps)}")
    return notes
