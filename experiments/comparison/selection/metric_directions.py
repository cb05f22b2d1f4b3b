"""Gives all runs of a comparison the same direction for each metric."""

from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from experiments.record.columns import Columns
from experiments.record.evaluation.directions import HIGHER, LOWER, Directions
from experiments.record.records import Run


def merge_directions(runs: Sequence[Run], given: Directions) -> Directions:
    """Combine the declarations of all runs with the `given` ones, which win. Raise ValueError if runs disagree on another."""
    stored = {Directions.read(run.config) for run in runs}
    higher = given.higher.union(*(each.higher for each in stored)) - given.lower
    lower = given.lower.union(*(each.lower for each in stored)) - given.higher
    if both := ",".join(sorted(higher & lower)):
        raise ValueError(f"The runs declare opposite directions for {both}. Pass {HIGHER}={both} or {LOWER}={both}.")
    return Directions(higher, lower)


def orient(run: Run, directions: Directions) -> Run:
    """Return the run with these declarations. Its best and worst worker change places where it assumed the opposite."""
    swapped = {}
    for best_key, best in run.columns.items():
        worst_key = best_key.replace("eval/best/", "eval/worst/")
        if worst_key == best_key or worst_key not in run.columns:
            continue
        worst = run.columns[worst_key]
        is_reversed = best < worst if directions.grows(best_key) else best > worst
        if is_reversed.any():
            swapped[best_key] = np.where(is_reversed, worst, best)
            swapped[worst_key] = np.where(is_reversed, best, worst)
    if swapped:
        run = replace(run, columns=Columns({**run.columns, **swapped}, run.columns.gaps))
    if directions != Directions.read(run.config):
        config = run.header["config"] | {HIGHER: sorted(directions.higher), LOWER: sorted(directions.lower)}
        run = replace(run, header=run.header | {"config": config})
    return run
