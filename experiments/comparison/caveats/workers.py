"""Caveats on rows whose workers are unequal: some are missing, or one sends far more than the mean."""

from collections import Counter
from statistics import fmean

from experiments._migrations.former_runs import shows_only_present_workers
from experiments.comparison.caveats.notes import Groups
from experiments.comparison.curves import reached, value
from experiments.comparison.note import Note
from experiments.comparison.options import Measures
from experiments.comparison.readings import end, select
from experiments.comparison.selection import labels
from experiments.record.evaluation.keys import MISSING
from experiments.record.provenance.effective import uses_graph
from experiments.record.records import Run

_HUB = 2  # the factor by which a hub's degree exceeds the mean, and its row's imbalance that of another row


def find_missing_workers(groups: Groups, measures: Measures) -> dict[str, str]:
    """Describe the rows whose cells come from an evaluation with fewer workers than the run's faults planned."""
    found = {}
    for label, runs in groups.items():
        counts = [count for run in runs if (count := _count_missing(run, measures))]
        if counts:
            fact = f"the metrics lack {max(counts):g} of the expected workers (lost, not joined, or cut off by a split graph)"
            found[label] = fact + (f" in {len(counts)} of {len(runs)} runs" if len(counts) < len(runs) else "")
    return found


def _count_missing(run: Run, measures: Measures) -> float:
    """Return the most workers that are missing in any evaluation behind the run's cells."""
    if MISSING not in run.columns and not shows_only_present_workers(run):
        return 0
    until = end(run, measures.at)
    read = [at for key in measures.ys for at in select(run, key, until, measures.last).tolist()]
    if read and measures.target is not None:
        read.append(reached(run, measures.ys[0], measures.target, measures.at))
    if MISSING not in run.columns:
        n = run.config.get("n", 0)
        return max((n - (value(run, "workers", at) or n) for at in read), default=0)
    return max((value(run, MISSING, at) or 0 for at in read), default=0)


def find_hubs(groups: Groups, measures: Measures) -> dict[str, str]:
    """Describe the rows that their traffic flatters: a mean hides a server or a hub, or `busiest` lacks the server."""
    keys = {*measures.xs, *measures.ys, *(measures.at or ())[:1]}
    if "busiest" in keys:
        fact = "busiest leaves out the server of cost.average=server, which is no worker"
        return {label: fact for label, runs in groups.items() if _has_separate_server(runs[0])}
    if not keys & {"bits", "megabytes"}:
        return {}
    ratios = {}
    for label, runs in groups.items():
        pairs = [[value(run, key, end(run, measures.at)) for key in ("busiest", "megabytes")] for run in runs]
        if known := [most / mean for most, mean in pairs if most and mean]:
            ratios[label] = fmean(known)
    all_have_axis = all("busiest" in run.columns for runs in groups.values() for run in runs)
    found: dict[str, str] = {}
    for label, ratio in ratios.items():
        if ratio >= _HUB * min(ratios.values()) and _has_hub(groups[label][0]):
            fact = f"the traffic is a mean, and the busiest worker sends {round(ratio, 1):g} times as much"
            found[label] = Note(fact, "Compare x=busiest too") if all_have_axis else fact
    return found


def _has_hub(run: Run) -> bool:
    """Return whether a run has a server or very unequal degrees. Otherwise only chance or speed makes one worker busier."""
    if not uses_graph(run.config):
        return True
    degrees = Counter(j for i, j, _ in (run.header.get("mixing") or {}).get("entries", ()) if i != j)
    return bool(degrees) and max(degrees.values()) >= _HUB * fmean(degrees.values())


def _has_separate_server(run: Run) -> bool:
    is_set = labels.get(run.config, "cost.average") == "server"
    return is_set and labels.get(run.config, "algorithm.by") == "ring" and not uses_graph(run.config)
