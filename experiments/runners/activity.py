"""How many local steps a run needs for a length in epochs or tokens if some workers are idle, found by a dry run."""

import copy
import logging
from bisect import bisect_left
from collections.abc import Iterator, Mapping
from typing import Any

import torch
from hydra.errors import InstantiationException
from hydra.utils import instantiate

import gossip
from experiments.data.protocols import Task, layout_of
from experiments.run_config import RunConfig
from gossip.algorithms.random_walk import Walk
from gossip.clocks.idle import has_idle_workers
from gossip.run.lockstep import LockstepRun
from gossip.run.options import RunOptions
from graphs import Schedule, as_schedule, complete

log = logging.getLogger(__name__)
DRY_STEPS = 1000  # of the dry run at most; their share of active workers stands for all later steps
TOLERANCE = 0.05  # relative, of the length that a run has reached


class Pace:
    """Converts the steps that the mean worker takes into the local steps of a run.

    The dry run has no gradients and no faults. Its seed is 0, as the runs of one setting may differ in their seeds only.

    Args:
        algorithm: None if all workers step.

    >>> import graphs
    >>> from types import SimpleNamespace
    >>> Pace(gossip.RandomWalk(), graphs.as_schedule(graphs.ring(8)), SimpleNamespace()).stretch(2.5)
    20.0
    """

    def __init__(
        self, algorithm: Any = None, schedule: Schedule | None = None, task: Any = None, local_steps: int = 1
    ) -> None:
        self._name, self._taken = type(algorithm).__name__, [0.0]  # by the mean worker, after each local step
        self._dry_run = None
        if schedule is not None and has_idle_workers(algorithm):
            self._dry_run = _count_taken_steps(algorithm, schedule, task, local_steps)

    @property
    def has_idle_workers(self) -> bool:
        """Whether `stretch` changes anything."""
        return self._dry_run is not None

    def stretch(self, steps: float) -> float:
        """The local steps of the run, not rounded, after which the mean worker has taken so many."""
        if self._dry_run is None or steps <= 0:
            return steps
        taken = self._taken
        while taken[-1] < steps and len(taken) <= DRY_STEPS:
            taken.append(next(self._dry_run))
        if not taken[-1]:
            raise ValueError(
                f"{self._name} has no active worker in {DRY_STEPS} local steps without gradients. Lengths in epochs or tokens "
                "are converted by such a dry run. Give them in rounds or steps."
            )
        if taken[-1] < steps:
            return steps * (len(taken) - 1) / taken[-1]
        last = bisect_left(taken, steps)
        return last - (taken[last] - steps) / (taken[last] - taken[last - 1])


def _count_taken_steps(
    algorithm: gossip.Algorithm, schedule: Schedule, task: Task, local_steps: int
) -> Iterator[float]:
    """The steps that the mean worker has taken, after each local step of a dry run."""
    start, layout = torch.zeros(1), None
    if algorithm.get_compressor() is not None or type(algorithm).bind is not gossip.Algorithm.bind:
        start, layout = task.initial(), layout_of(task)  # it may need the model's shapes
    algorithm = gossip.prepare(algorithm, schedule, len(start), layout)
    x = start.expand(schedule.n, -1).clone()
    run = LockstepRun(_make_zeros, algorithm, schedule, x, RunOptions(local_steps=local_steps))
    assert run.activity is not None
    while True:
        for _ in range(local_steps):
            with torch.no_grad():
                run.compute()
            yield float(run.activity.taken.mean())
        with torch.no_grad():
            run.exchange()


def _make_zeros(x: torch.Tensor, workers: torch.Tensor, step: int) -> tuple[torch.Tensor, torch.Tensor]:
    return torch.zeros_like(x), 0 * workers.to(x)


def find_pace(config: RunConfig, task: Task, objects: Mapping[str, Any] | None = None) -> Pace:
    """That of a resolved config. `objects` are its parts that exist already, by name."""
    if config.get("count_idle"):
        return Pace()
    parts: dict[str, Any] = dict(objects or {})
    try:
        algorithm = parts["algorithm"] if "algorithm" in parts else instantiate(config["algorithm"])
        if not has_idle_workers(algorithm):
            return Pace()
        schedule = parts["schedule"] if "schedule" in parts else instantiate(config["schedule"])
    except InstantiationException:  # its error is clearer when the run is built
        return Pace()
    if not isinstance(schedule, Schedule):  # the config only describes a graph that was given as an object
        schedule = as_schedule(complete(config["n"]))
    elif not config["force"]:
        gossip.check(algorithm, schedule, local_steps=config["local_steps"])
    return Pace(algorithm, schedule, task, config["local_steps"])


def warn_of_missed_length(config: RunConfig, work: Mapping[str, float]) -> None:
    """Warn if a finished run with idle workers has not the epochs or tokens that the dry run has predicted."""
    option, axis = ("tokens", "tokens") if config.get("tokens") else ("epochs", "epoch")
    asked, reached = config.get(option), work.get(axis)
    if not isinstance(asked, int | float) or reached is None:
        return
    if abs(reached - asked) > TOLERANCE * asked + reached / max(1, config["rounds"]):
        log.warning(
            "%s=%g, but the run has reached %g. Its share of active workers differs from that of a dry run without gradients "
            "and faults. To set the length yourself, give rounds.",
            *(option, asked, reached),
        )


def with_all_workers_counted(algorithm: gossip.Algorithm) -> gossip.Algorithm:
    """For `count_idle=true`: a walk that names neither its active workers nor its model."""
    if not has_idle_workers(algorithm):
        return algorithm
    if not isinstance(algorithm, Walk):
        raise gossip.Incompatible(
            f"count_idle=true with {type(algorithm).__name__}. It continues runs of the walks from before 0.5.0. Set "
            "count_idle=false."
        )
    algorithm = copy.copy(algorithm)
    for method in ("select_active_rows", "select_model_rows"):
        object.__setattr__(algorithm, method, None)
    return algorithm
