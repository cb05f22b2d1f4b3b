"""Converts accuracies to percent. It converts the runs' values, so that tables, notes, figures and the page all agree."""

import re
from collections.abc import Collection, Sequence
from dataclasses import replace

import numpy as np

from experiments.comparison.runs import available
from experiments.record.columns import Columns
from experiments.record.keys import higher_is_better
from experiments.record.records import Run

_NO_SHARES = re.compile(r"(?<![a-z])(r2|psnr|ssim|kappa|mcc|explained_variance)(?![a-z])")


def find_shares(runs: Sequence[Run]) -> list[str]:
    """The metrics that are accuracies or similar scores, such as F1, and whose values all lie between 0 and 1.

    A metric that its task reports in percent already is therefore not among them.
    """
    shares = []
    for key in available(runs):
        name = key.rpartition("/")[2].lower()
        if not higher_is_better(name) or _NO_SHARES.search(name):
            continue
        values = np.concatenate([run.columns[key] for run in runs if key in run.columns])
        if not ((values < 0) | (values > 1 + 1e-6)).any():  # a mean in single precision can exceed 1
            shares.append(key)
    return shares


def convert(run: Run, keys: Collection[str]) -> Run:
    """A copy of the run in which these metrics are in percent."""
    values = {key: 100.0 * column if key in keys else column for key, column in run.columns.items()}
    return replace(run, columns=Columns(values, run.columns.gaps))


def convert_threshold(option: str, value: float) -> float:
    """A target or a budget of an accuracy in percent. Raises ValueError if it seems to be in percent already."""
    if value > 1:
        raise ValueError(
            f"{option}{value:g} is more than any accuracy. percent=true changes only what is printed. "
            f"Give {option}{value / 100:g}."
        )
    return 100.0 * value
