"""Uses a dry run to convert epochs or tokens into local steps for algorithms in which some workers are idle."""

import copy
import logging
from bisect import bisect_left
from collections.abc import Iterator, Mapping
from typing import Any

import torch
from hydra.errors import InstantiationException
from hydra.utils import instantiate

import gossip
from experiments.data.histograms import offer_histograms
from experiments.data.protocols import Task, layout_of
from experiments.run_config import RunConfig
from experiments.runners.graph_functions import FUNCTIONS, bind_functions
from gossip.algorithms.walks_and_relays.random_walk import Walk
from gossip.clocks.idle import has_idle_workers
from gossip.run.lockstep import LockstepRun
from gossip.run.options import RunOptions
from gossip.state.by_parameter import step_by_parameter
from gossip.traffic.dry_run import keep_generators
from gossip.utils.once import in_trial
from graphs import Schedule, as_schedule, complete

log = logging.getLogger(__name__)
DRY_STEPS = 1000  # the maximum length of the dry run; longer runs are extrapolated from its fraction of active workers
TOLERANCE = 0.05  # the relative deviation from the requested epochs or tokens that passes without a warning


class Pace:
    """Converts the mean number of steps per worker into the length of a run, which is longer if workers are sometimes idle.

    The conversion uses a dry run without gradients and faults. It always has seed 0, because the configs of one setting must
    differ only in their seeds.

    Args:
        algorithm: the algorithm of the dry run, or None if no worker is ever idle.

    >>> import graphs
    >>> from types import SimpleNamespace
    >>> Pace(gossip.RandomWalk(), graphs.as_schedule(graphs.ring(8)), SimpleNamespace()).stretch(2.5)
    20.0
    """

    def __init__(
        self, algorithm: Any = None, schedule: Schedule | None = None, task: Any = None, local_steps: int = 1
    ) -> None:
        self._name = type(algorithm).__name__
        self._taken = [0.0]  # the mean number of steps per worker after each local step of the dry run
        self._dry_run = None
        if schedule is not None and has_idle_workers(algorithm):
            self._dry_run = _count_taken_steps(algorithm, schedule, task, local_steps)

    @property
    def has_idle_workers(self) -> bool:
        """Whether some workers skip steps. If none do, `stretch` returns its argument."""
        return self._dry_run is not None

    def stretch(self, steps: float) -> float:
        """Return the run length in local steps, not rounded, at which the workers have taken `steps` steps on average."""
        if self._dry_run is None or steps <= 0:
            return steps
        taken = self._taken
        while taken[-1] < steps and len(taken) <= DRY_STEPS:
            taken.append(next(self._dry_run))
        if not taken[-1]:
            raise ValueError(
                f"Cannot convert epochs or tokens into steps, because {self._name} has no active worker in {DRY_STEPS} local "
                "steps of a dry run without gradients. Specify lengths in rounds or steps."
            )
        if taken[-1] < steps:
            return steps * (len(taken) - 1) / taken[-1]
        last = bisect_left(taken, steps)
        return last - (taken[last] - steps) / (taken[last] - taken[last - 1])


def _count_taken_steps(
    algorithm: gossip.Algorithm, schedule: Schedule, task: Task, local_steps: int
) -> Iterator[float]:
    """Yield the mean number of steps that the workers have taken after each local step of a dry run."""
    start = torch.zeros(1)
    layout = None
    with keep_generators(), in_trial():
        steps_by_parameter = step_by_parameter(algorithm, layout_of(task), 1, schedule.n, force=True) is not algorithm
    if (
        steps_by_parameter
        or algorithm.get_compressor() is not None
        or type(algorithm).bind is not gossip.Algorithm.bind
    ):
        # The algorithm may need the shapes of the model's parameters.
        start = task.initial()
        layout = layout_of(task)
    if steps_by_parameter:
        with keep_generators(), in_trial():
            algorithm = step_by_parameter(algorithm, layout, len(start), schedule.n, force=True)
    algorithm = gossip.prepare(algorithm, schedule, len(start), layout)
    x = start.expand(schedule.n, -1).clone()
    run = LockstepRun(_zero_gradient, algorithm, schedule, x, RunOptions(local_steps=local_steps))
    assert run.activity is not None
    while True:
        for _ in range(local_steps):
            with torch.no_grad():
                run.compute()
            yield float(run.activity.taken.mean())
        with torch.no_grad():
            run.exchange()


def _zero_gradient(x: torch.Tensor, workers: torch.Tensor, step: int) -> tuple[torch.Tensor, torch.Tensor]:
    return torch.zeros_like(x), 0 * workers.to(x)


def find_pace(config: RunConfig, task: Task, objects: Mapping[str, Any] | None = None) -> Pace:
    """Return the `Pace` of a resolved config. `objects` maps names to components that are already built."""
    if config.get("count_idle"):
        return Pace()
    parts: dict[str, Any] = dict(objects or {})
    try:
        algorithm = parts["algorithm"] if "algorithm" in parts else instantiate(config["algorithm"])
        if not has_idle_workers(algorithm):
            return Pace()
        node = bind_functions(config, "schedule", parts.get(FUNCTIONS, {}))
        with offer_histograms(lambda: task):
            schedule = parts["schedule"] if "schedule" in parts else instantiate(node)
    except InstantiationException:  # building the run reports this error more clearly
        return Pace()
    if not isinstance(schedule, Schedule):  # the config only describes a graph that was given as an object
        schedule = as_schedule(complete(config["n"]))
    elif not config["force"]:
        gossip.check(algorithm, schedule, local_steps=config["local_steps"])
    return Pace(algorithm, schedule, task, config["local_steps"])


def warn_of_missed_length(config: RunConfig, work: Mapping[str, float]) -> None:
    """Warn if a finished run with idle workers deviates from the requested number of epochs or tokens."""
    option, axis = ("tokens", "tokens") if config.get("tokens") else ("epochs", "epoch")
    asked = config.get(option)
    reached = work.get(axis)
    if not isinstance(asked, int | float) or reached is None:
        return
    if abs(reached - asked) > TOLERANCE * asked + reached / max(1, config["rounds"]):
        log.warning(
            "%s=%g, but the run has reached %g, because its fraction of active workers differs from the estimate of a dry run "
            "without gradients and faults. Set rounds to control the length directly.",
            option,
            asked,
            reached,
            extra={"caveat": "the run missed its number of epochs or tokens"},
        )


def with_all_workers_counted(algorithm: gossip.Algorithm) -> gossip.Algorithm:
    """For `count_idle=true`, return a copy of a random-walk algorithm that also counts and averages its idle workers."""
    if not has_idle_workers(algorithm):
        return algorithm
    if not isinstance(algorithm, Walk):
        raise gossip.Incompatible(
            f"count_idle=true is not supported by {type(algorithm).__name__}. It only applies to random walks. "
            "Set count_idle=false."
        )
    algorithm = copy.copy(algorithm)
    for method in ("select_active_rows", "select_model_rows"):
        object.__setattr__(algorithm, method, None)
    return algorithm
