"""Tells the runs of a `Recorder` from those of the command, whose options they do not have."""

from collections.abc import Iterable

from experiments.record.records import Run


def is_own_loop(run: Run) -> bool:
    """Return whether a `Recorder` has written this run. Its clock has a kind and no options."""
    clock = run.config.get("clock")
    return isinstance(clock, dict) and clock.keys() == {"kind"} and "launch" not in run.config


def choose_advice(runs: Iterable[Run], for_command: str, for_own_loop: str = "") -> str:
    """Return the advice that fits these runs. It names the command's options only if one of them has such options."""
    return for_own_loop if all(map(is_own_loop, runs)) else for_command
