"""Collects the results of `experiments.sweep`, and records its failures."""

import contextlib
import logging
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from experiments.api.python_grid import Point
from experiments.api.result import Result
from experiments.api.run import _warn_if_diverged
from experiments.api.sweep_jobs import Outcome, Outcomes
from experiments.comparison.comparison import compare
from experiments.record import records, writing
from experiments.record.reporting.progress_bars import open_bar
from graphs.hints import AttributeHints

log = logging.getLogger("experiments.sweep")


class Results(AttributeHints, list[Result]):
    """The results of a sweep in the order of its grid, without the runs that have failed. It shows the table of `compare`.

    Attributes:
        folder: holds the records of all runs.
        failures: the folder of each run that has failed → its arguments and its error.
    """

    _default_hint = (
        "A sweep returns a list of runs. experiments.load(runs) is a DataFrame of their options and metrics, "
        "experiments.compare(runs) a table and a figure, and "
        'min((run for run in runs if run.status == "done"), key=lambda run: run["eval/average/loss"]) the best run.'
    )

    def __init__(self, results: Sequence[Result], folder: Path, failures: Mapping[Path, str]) -> None:
        super().__init__(results)
        self.folder = folder
        self.failures = failures

    if not TYPE_CHECKING:  # type checkers keep the overloads of list

        def __getitem__(self, index: Any) -> Any:
            if isinstance(index, str | tuple | list):
                raise TypeError(f"The index must be an integer or a slice, got {index!r}. {self._default_hint}")
            return super().__getitem__(index)

    def __repr__(self) -> str:
        with contextlib.suppress(ValueError, OSError):  # no run has an evaluation, or the folder is gone
            return str(compare(self, figure=False))
        return f"<{len(self)} results in {self.folder}>"

    def _repr_html_(self) -> str | None:
        with contextlib.suppress(ValueError, OSError):
            return compare(self)._repr_html_()
        return None


def collect_results(
    outcomes: Outcomes, points: Sequence[Point], root: Path, progress: bool, reused: Mapping[int, Result]
) -> Results:
    """Wait for the runs that are not `reused`, under one bar. Print each note once, and raise RuntimeError if all runs fail."""
    results = dict(reused)
    waiting = [index for index in range(len(points)) if index not in reused]
    errors: dict[int, str] = {}
    said = set()
    with open_bar(total=len(points), initial=len(reused), desc="sweep", unit="run", disable=not progress) as bar:
        for number, outcome in outcomes:
            index = waiting[number]
            for note in outcome.notes:
                if note not in said:
                    said.add(note)
                    bar.write(note)
            if outcome.result is None:
                errors[index] = f"{points[index].title}: {outcome.error}"
                log.warning("The run with %s has failed: %s", points[index].title, records.last_line(outcome.error))
                _record_failure(root / points[index].name, outcome)
            else:
                results[index] = outcome.result
                _warn_if_diverged(outcome.result)
            bar.update()
    if not results:
        raise RuntimeError(f"All {len(points)} runs have failed. The first was {errors[0]}")
    failures = {root / points[index].name: errors[index] for index in sorted(errors)}
    return Results([results[index] for index in sorted(results)], root, failures)


def _record_failure(folder: Path, outcome: Outcome) -> None:
    """Write the status of a run that has failed before it began, or whose process has died."""
    status: dict[str, Any] = {"status": outcome.status, "reason": outcome.error, "planned": None}
    with contextlib.suppress(OSError, ValueError):  # it may have no record
        run = records.read(folder)
        if run.header and run.status["status"] not in ("running", "unknown"):
            return
        status |= {"planned": run.status["planned"], "notes": [note._to_json() for note in run.notes]}
    with contextlib.suppress(OSError):  # the other runs go on, and `failures` has the error
        folder.mkdir(exist_ok=True)
        writing.write_status(folder, status)
