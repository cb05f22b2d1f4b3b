"""Lets a comparison use the spectral gap of each run like a config key."""

from collections import defaultdict
from statistics import fmean

from experiments.comparison import labels
from experiments.comparison.marks import join_labels
from experiments.comparison.versions import with_key
from experiments.record.effective import uses_graph, with_own_mixing
from experiments.record.records import Run

KEY = "spectral_gap"


def is_taken(runs: list[Run]) -> bool:
    """Return whether a run already has a config key or a metric named `spectral_gap`, as a custom training loop may.

    The name then keeps that meaning.
    """
    return any(labels.has(run.config, KEY) or KEY in run.columns for run in runs)


def add_to_configs(runs: list[Run]) -> tuple[list[Run], list[str]]:
    """Return the runs with their spectral gap in the config, and notes.

    A random graph has a different gap for each seed. All seeds of one setting get the mean, so that they stay in one cell.
    The gap of a run without a graph is None. A run whose record lacks the gap of its graph is left out.
    """
    gaps: dict[str, list[float]] = defaultdict(list)
    for run in runs:
        if run.fields[KEY] is not None:
            gaps[run.setting].append(run.fields[KEY])
    if not gaps:
        raise ValueError(f"No run has recorded a {KEY}. It needs a method that mixes over a graph.")

    kept = []
    unknown = []
    for run in runs:
        if run.setting in gaps:
            kept.append(with_key(run, KEY, _round(fmean(gaps[run.setting]))))
        elif uses_graph(with_own_mixing(run.config, run.header)):
            unknown.append(str(run.folder))
        else:
            kept.append(with_key(run, KEY, None))

    notes = []
    if unknown:
        notes.append(f"{join_labels(unknown)}: left out: the record has no {KEY}")
    if any(_round(min(values)) != _round(max(values)) for values in gaps.values()):
        notes.append(f"{KEY} is the mean over the seeds where each seed has its own random graph")
    return kept, notes


def _round(gap: float) -> float:
    """Round to four significant digits, so that equal graphs get equal gaps despite the solver's rounding errors."""
    return float(f"{round(gap, 12):z.4g}")
