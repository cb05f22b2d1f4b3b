"""The metrics of a comparison in which some workers keep their own models. No claim then rests on the averaged model."""

from collections.abc import Mapping, Sequence
from dataclasses import replace

from experiments.comparison.marks import join_labels
from experiments.comparison.runs import available
from experiments.comparison.statistics import Stat
from experiments.record.keys import AVERAGED, OWN_TEST, OWN_VALIDATION, personal_metric
from experiments.record.records import Run


def choose_metric(runs: Sequence[Run]) -> str:
    """The metric of the workers' own models, on their own samples if possible; empty if no run that personalizes has one."""
    return personal_metric(available([run for run in runs if run.personalized]), (OWN_TEST, OWN_VALIDATION, ""))


def is_averaged(key: str) -> bool:
    """Whether a metric is of the averaged model."""
    return key.startswith(AVERAGED)


def without_claim(stat: Stat) -> Stat:
    """The same numbers, which earn no mark and no verdict."""
    return replace(stat, sample=stat.sample._replace(unbiased=False))


def describe(members: Mapping[str, Sequence[Run]], metric: str) -> str:
    """The note that says which rows personalize, and what follows from that. `metric` is that of `choose_metric`."""
    names = join_labels([label for label, runs in members.items() if any(run.personalized for run in runs)])
    note = f"personalized models in {names}: no worker uses the averaged model, so its metrics are not ranked"
    if metric.startswith((f"eval/mean/{OWN_TEST}", f"eval/mean/{OWN_VALIDATION}")):
        return note
    return f"{note}. Train with worker_tests=0.2 to test each worker on samples like its own"
