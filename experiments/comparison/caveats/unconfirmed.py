"""Finds the runs that count as done although they may have crashed, because nobody has confirmed their end."""

from collections.abc import Sequence

from experiments.comparison.note import Note
from experiments.comparison.selection import labels
from experiments.comparison.stats.significance import join_labels
from experiments.record.loops.rows import AXES
from experiments.record.records import UNCONFIRMED, Run

_LIVE_OVERSHOOT = 0.1  # the share by which equal live runs may differ in length, as workers learn of the end late


def describe_unconfirmed(runs: Sequence[Run], others: Sequence[Run] = ()) -> list[Note]:
    """Return a note on the `runs` whose end is unconfirmed, and that have fewer steps than one of them or of `others`."""
    unconfirmed = [run for run in runs if run.status.get(UNCONFIRMED)]
    if not unconfirmed:
        return []
    by_length = sorted([*runs, *others], key=_count_steps)
    longest = by_length[-1]
    longest_by_setting = {run.setting: run for run in by_length}
    short = [
        run
        for run in unconfirmed
        if _is_shorter(run, longest_by_setting[run.setting] if _has_seen_as_much(run, longest) else longest)
    ]
    if not short:
        return []
    fact = (
        f"{len(short)} of {len(runs)} runs may have crashed, with an unconfirmed end and fewer steps than the longest"
    )
    folders = join_labels([f"{run.folder} (step {_count_steps(run)} of {_count_steps(longest)})" for run in short])
    return [Note(fact, f"Check {folders}. Open the Recorder by `with`, so that it records how the run ends")]


def _count_steps(run: Run) -> int:
    local_steps = run.config.get("local_steps")
    return round(run.status["done"] * (local_steps if type(local_steps) is int else 1))


def _has_seen_as_much(run: Run, other: Run) -> bool:
    """Return whether a run has logged as many epochs or samples as another. With a larger batch, that takes fewer steps."""
    axes = [axis for axis in AXES if axis in run.columns and axis in other.columns]
    return bool(axes) and all(run.columns[axis].max() >= other.columns[axis].max() for axis in axes)


def _is_shorter(run: Run, longest: Run) -> bool:
    has_live_run = "live" in (labels.get(run.config, "clock.kind"), labels.get(longest.config, "clock.kind"))
    tolerance = _LIVE_OVERSHOOT if has_live_run and run.columns.count >= longest.columns.count else 0
    return _count_steps(run) < (1 - tolerance) * _count_steps(longest)
