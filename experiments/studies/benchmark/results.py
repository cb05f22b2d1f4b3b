"""The benchmark's results: their files and their tables.

The `.jsonl` files in this folder are the study's output, one for each scenario that has been run. The manual's tables are made
from them, and a new entry is shown beside them.
"""

import json
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from experiments.comparison.standings import Standing, format_standings, rank_entries
from experiments.comparison.table import markdown
from experiments.studies.benchmark.protocol import Scenario

FORMAT = 1
COSTS = {"epoch": "epochs", "megabytes": "MB sent", "simulated": "seconds"}
RIVAL = "diloco"  # the entry that differences refer to


class Result(NamedTuple):
    """What an entry has reached in a scenario.

    Attributes:
        options: of the entry, as tuned.
        trials: how many have run. It is fewer than the scenario allows if the search has ended by itself.
        validation: the metric of the best trial.
        scores: metric or cost → seed → final value, None if the run diverged.
    """

    key: str
    name: str
    options: list[str]
    trials: int
    validation: float
    scores: dict[str, dict[str, float | None]]


def save_results(results: Sequence[Result], path: Path) -> None:
    """Write one result per line."""
    lines = (json.dumps({"format": FORMAT, **result._asdict()}) + "\n" for result in results)
    path.write_text("".join(lines), encoding="utf-8")


def load_results(scenario: str, folder: Path = Path(__file__).parent) -> list[Result]:
    """A scenario's results in a folder, by default those of the manual; none if it has not been run."""
    path = folder / f"{scenario}.jsonl"
    if not path.exists():
        return []
    try:
        lines = map(json.loads, path.read_text(encoding="utf-8").splitlines())
        return [Result(*(line[field] for field in Result._fields)) for line in lines]
    except (ValueError, KeyError, TypeError) as error:
        raise ValueError(
            f"{path} cannot be read ({error!r}). The study writes it from its records. Delete it, and run {scenario} again."
        ) from None


def rank_results(scenario: Scenario, results: Sequence[Result]) -> list[Standing]:
    """The entries from the best to the worst, each against DiLoCo if that is among them, and otherwise against the best."""
    metric = f"eval/average/{scenario.metric}"
    scores = {result.name: {key: result.scores[key] for key in (metric, *COSTS)} for result in results}
    baseline = next((result.name for result in results if result.key == RIVAL), None)
    return rank_entries(scores, metric, baseline=baseline, scale=100 if scenario.metric == "accuracy" else 1)


def format_results(scenario: Scenario, results: Sequence[Result]) -> str:
    """The Markdown table of a scenario."""
    title, digits = ("accuracy, %", 2) if scenario.metric == "accuracy" else ("loss", 3)
    return format_standings(
        rank_results(scenario, results), {f"eval/average/{scenario.metric}": title, **COSTS}, digits
    )


def format_options(results: Sequence[Result]) -> str:
    """A line for each entry with its tuned options."""
    return "\n".join(f"{markdown(result.name)}: {' '.join(result.options)}" for result in results)
