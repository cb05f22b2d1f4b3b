"""Finds the graphs that an algorithm accepts according to its `requires`, but then rejects while it runs."""

from collections.abc import Sequence
from functools import cached_property

import graphs
from gossip.algorithm import REMEDIES
from gossip.testing.cases import Case, Run


class Refusals:
    """Finds the cases whose graph an algorithm rejects at run time. The search only runs once a law has raised an error."""

    def __init__(self, cases: Sequence[Case]) -> None:
        self._cases = cases

    @cached_property
    def _reasons(self) -> dict[str, str]:
        return {case.graph: reason for case in self._cases if (reason := _find_refusal(case)) is not None}

    def explain(self, case: Case) -> str | None:
        """Return a message with the remedy if the algorithm rejects the graph of this case at run time.

        Return None if the algorithm ran on the graph, or if the graph is not the reason for the rejection.
        """
        if case.graph not in self._reasons:
            return None
        refused = [each for each in self._cases if each.graph in self._reasons]
        running = [each for each in self._cases if each.graph not in self._reasons]
        if not running and not all(map(_list_lacking, refused)):  # the graph is not the reason
            return None
        common_to_running = [name for name in REMEDIES if not any(name in _list_lacking(each) for each in running)]
        helpful = [name for name in common_to_running if any(name in _list_lacking(each) for each in refused)]
        if all(set(helpful) & set(_list_lacking(each)) for each in refused):
            sufficient = [name for name in helpful if all(name in _list_lacking(each) for each in refused)]
            names = ", ".join(map(repr, sufficient or helpful))
            remedy = f"add the graph properties that it needs to `requires` of the class. These graphs are not {names}."
        else:
            remedy = "no property in `requires` distinguishes these graphs from the others, so reject them in check(schedule)."
        return (
            f"{type(case.algorithm).__name__} accepts graphs that it refuses once it runs: {'; '.join(self._reasons)}.\n"
            f"  Smallest failing case: {case}\n  Observed: {self._reasons[case.graph]}\n  Remedy: {remedy}"
        )


def _list_lacking(case: Case) -> list[str]:
    """Return the names of the graph properties that the schedule of a case lacks."""
    return [name for name in REMEDIES if case.schedule.offence(name) is not None]


def _find_refusal(case: Case) -> str | None:
    """Run a case, and return the message of the `Incompatible` error that it raises, or None."""
    try:
        Run(case).after()
    except graphs.Incompatible as reason:
        return str(reason)
    except Exception:  # any other error is reported by the law that meets it
        return None
    return None
