"""Writes the notes on runs that a comparison leaves out or that may mislead. Runs with the same problem share a note."""

import re
from collections import defaultdict
from collections.abc import Mapping, Sequence

from experiments.comparison import labels
from experiments.comparison.curves import Curve
from experiments.comparison.marks import join_labels
from experiments.record.records import Run
from experiments.record.spending import describe_miss

Groups = Mapping[str, Sequence[Run]]  # label → its runs


def merge_unusable(notes: Sequence[str]) -> list[str]:
    """Merge the notes from `find`, so that all folders that are left out for the same reason share one note.

    >>> merge_unusable(["a: failed, left out: no data", "b: left out: no JSON", "c: failed, left out: no data"])
    ['a, c: failed, left out: no data', 'b: left out: no JSON']
    """
    folders: dict[str, list[str]] = defaultdict(list)
    for note in notes:
        start = re.search(r": (\w+, )?left out: ", note)
        cut = start.start() if start else 0
        folders[note[cut:]].append(note[:cut])
    return [join_labels(list(filter(None, same))) + reason for reason, same in folders.items()]


def describe_incomplete(groups: Groups) -> list[str]:
    """Return notes on incomplete runs. They are left out, or shown at their last evaluation if their row has no complete run."""
    treated: dict[str, list[str]] = defaultdict(list)
    for label, runs in groups.items():
        treatment = "left out" if any(run.complete for run in runs) else "shown at its last evaluation"
        for run in runs:
            if not run.complete:
                treated[treatment].append(f"{label}: {run.folder} is {run.status['status']}, round {run.progress}")
    notes = []
    for treatment, facts in treated.items():
        if len(facts) == 1:
            notes.append(f"{facts[0]}, {treatment}")
        else:
            notes.append(f"{len(facts)} incomplete runs, each {treatment}: {join_labels(facts, separator='; ')}")
    return notes


def describe_mixed(groups: Groups, by: Sequence[str], chosen: labels.Choices) -> list[str]:
    """Return a note on the rows that average runs which differ in more than their seed."""
    rows: dict[str, list[str]] = defaultdict(list)  # the differences → the rows that have them
    for label, runs in groups.items():
        if differences := labels.describe_differences(runs, by, chosen):
            rows[differences].append(label)
    if not rows:
        return []
    (differences, (first, *alike)), *others = rows.items()
    note = f"{first} averages runs that differ in more than the seed ({differences})"
    also = [*alike, *(f"{join_labels(names)} ({text})" for text, names in others)]
    if also:
        note += f", and the same holds for {join_labels(also)}"
    return [f"{note}. Add such a key to by=, or select one of its values with key=value."]


def find_miss(run: Run) -> str:
    """Describe how a complete run's final cost deviates from its `budget`. Returns "" if it met the budget or has none."""
    if not (run.config.get("budget") and run.complete and run.rows):
        return ""
    return describe_miss(run.config, run.rows[-1])


def describe_misses(groups: Groups) -> list[str]:
    """Return a note on the rows with a run whose final cost deviates from its `budget`."""
    facts = []
    for label, runs in groups.items():
        if misses := list(dict.fromkeys(filter(None, map(find_miss, runs)))):
            facts.append(f"{label}: {join_labels(misses, most=2, separator='; ')}")
    if not facts:
        return []
    return [f"{join_labels(facts, separator='; ')}, so the costs of the rows are not equal"]


def describe_empty_curves(curves: Mapping[str, Mapping[tuple[str, str], Curve]], plotted: Sequence[str]) -> list[str]:
    """Return a note on the rows that have no data for some panel of the figure."""
    rows: dict[str, list[str]] = defaultdict(list)  # panels → the rows that are missing from them
    for label, label_curves in curves.items():
        if panels := [f"{y} over {x}" for (x, y), curve in label_curves.items() if y in plotted and not curve.x]:
            rows[" or ".join(panels)].append(label)
    facts = []
    for panels_in_words, names in rows.items():
        verb = "has" if len(names) == 1 else "have"
        facts.append(f"{join_labels(names)} {verb} no {panels_in_words}")
    return ["; ".join(facts)] if facts else []
