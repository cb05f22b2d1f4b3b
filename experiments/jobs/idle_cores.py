"""Finds out whether a long job on one thread leaves cores idle, and names the option that uses them."""

import os
from collections.abc import Sequence

import psutil

from experiments._overrides import read_path
from experiments.jobs.evaluation_cost import LEAST_MEASURED, LONG_RUN
from experiments.record import wandb_agent
from experiments.record.diagnostics.notes import Note
from experiments.record.reporting.phases import Stopwatch
from experiments.run_config import RunConfig
from experiments.runners.processes.launch import under_torchrun
from graphs.resources import cores

IDLE_CORES = Note(
    "this run takes over a minute on one core, while others are idle. launch.threads=null uses all cores, "
    "which speeds up larger models and may change the last digits"
)
_LEAST_IDLE = 0.75  # cores, on average since the run began


def has_default_thread(config: RunConfig, given: Sequence[str]) -> bool:
    """Return whether a job trains on one of several cores, and the user has not asked for that."""
    is_stated = "launch.threads" in map(read_path, given) or bool(os.environ.get("OMP_NUM_THREADS"))
    is_alone = config["launch"]["kind"] == "here" and not under_torchrun() and not wandb_agent.is_job()
    has_one_thread = config["device"] == "cpu" and config["launch"].get("threads") == 1
    return is_alone and has_one_thread and not is_stated and cores() > 1


class IdleCores:
    """Watches the cores during a run from `first_round` to `last_round`.

    The forecast of its length leaves out the start-up and the evaluations to come, so it errs against a note.
    """

    def __init__(self, stopwatch: Stopwatch, first_round: float, last_round: float) -> None:
        self._stopwatch = stopwatch
        self._first_round = first_round
        self._last_round = last_round
        self._at_start = stopwatch.read()
        self._idle_at_start = _read_idle_seconds()

    def are_wasted(self, round: float) -> bool:
        """Return whether the run, now at this round, will be long, and has left about one core or more idle."""
        spent = {phase: seconds - self._at_start[phase] for phase, seconds in self._stopwatch.read().items()}
        if round <= self._first_round or spent["total"] < LEAST_MEASURED:
            return False
        to_train = spent["training"] * (self._last_round - round) / (round - self._first_round)
        if spent["total"] + to_train <= LONG_RUN:
            return False
        return _read_idle_seconds() - self._idle_at_start >= _LEAST_IDLE * spent["total"]


def _read_idle_seconds() -> float:
    """Return the sum of the idle times of the cores on which this process may run, or 0 if the system hides them."""
    try:
        times = psutil.cpu_times(percpu=True)
    except OSError:
        return 0.0
    allowed = os.sched_getaffinity(0) if hasattr(os, "sched_getaffinity") else range(len(times))
    return sum(each.idle for core, each in enumerate(times) if core in allowed)
