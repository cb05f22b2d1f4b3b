"""Checks and prepares a run of simulated or hosted workers. `simulate` and the command both call `check_run`, then `prepare_run`.

The two are apart because the command loads its data in between: what can be refused without a task is refused first.
"""

import copy
import inspect
import math
import warnings
from collections.abc import Sequence
from typing import Any, Literal, Protocol, cast, runtime_checkable

from gossip.accumulation import scale_private_batch, with_label_smoothing
from gossip.algorithm import Algorithm, check, get_sample_counts, has_method, refuse_local_steps
from gossip.byzantine.attacked import AttackedNetwork
from gossip.byzantine.attacks import Attack, LabelFlip
from gossip.clocks.asynchronous.options import Asynchronous
from gossip.clocks.idle import has_idle_workers
from gossip.membership.schedules import drop_messages, links_of
from gossip.oracle.buffers import buffers_of
from gossip.privacy import warn_if_unclipped, with_clipped_examples
from gossip.run.options import RunOptions
from gossip.step_size.search import prepare
from graphs import Incompatible, Schedule, Topology


@runtime_checkable
class WeighsBySamples(Protocol):
    """An algorithm that is told how many samples each worker has, if the task has a partition.

    It keeps the counts as its attribute `samples`, and weighs its workers by them. The task then does not weigh them again.
    """

    def with_sample_counts(self, counts: Sequence[int]) -> Algorithm: ...


def check_run(
    algorithm: Algorithm,
    schedule: Schedule,
    options: RunOptions,
    clock: Asynchronous | Literal["live"] | None,
    *,
    rounds: float,
    force: bool = False,
    topology: Topology | None = None,
    real: bool = False,
    has_cost: bool = False,
) -> Schedule:
    """Refuse an algorithm, a schedule, options and a clock that do not go together; returns the schedule with its lost messages.

    Args:
        rounds: a fault must come before so many are done; infinite while a budget is fitted.
        force: warn instead if the algorithm refuses the schedule.
        topology: has further links that a fault may cut.
        real: whether the faults hit real processes.
        has_cost: whether the run will have a cost model, although `options` has none yet.
    """
    if clock is None and algorithm.needs_asynchronous_clock is True:
        raise Incompatible(
            f"{type(algorithm).__name__} has no synchronous rounds. Set clock=asynchronous, or clock=live with launch=workers."
        )
    faults, lossless = options.faults, schedule
    if faults is not None:
        faults.check(links_of(lossless, faults, topology), algorithm, real, rounds)
        if faults.loss and has_idle_workers(algorithm) and not algorithm.requires:
            raise Incompatible(
                f"{type(algorithm).__name__} cannot lose messages. They are dropped from the graph, which it does not use. "
                "Leave out Drop, or use DPSGD with graphs.participation."
            )
        if clock != "live":  # which loses messages itself
            schedule = drop_messages(lossless, algorithm, faults.loss, options.seed)
    if isinstance(clock, Asynchronous):
        clock.parted(schedule.n)
        clock.check(algorithm, schedule, force)
        refuse_local_steps(algorithm, cast("int", options.local_steps))
    else:
        local_steps = 2 if callable(options.local_steps) else options.local_steps  # a function may ask for several
        check(algorithm, schedule, overlap=options.overlap, local_steps=local_steps, force=force)
    options.check_algorithm(algorithm)
    if options.interval and clock != "live":
        _check_simulated_interval(options.interval, has_cost or options.cost is not None)
    if options.attack is not None:
        AttackedNetwork(schedule, options.attack)  # checks the attackers' numbers
    return schedule


def _check_simulated_interval(interval: float, has_cost: bool) -> None:
    if not has_cost:
        raise ValueError(
            f"interval={interval} without a cost. It is in simulated seconds, which the cost model gives to each local step. "
            "Add one, such as cost=stragglers of the command, or cost=gossip.Cost(gossip.work.Constant(0.01)) of simulate."
        )
    if math.isinf(interval):
        raise ValueError(
            "interval=inf in simulated seconds. The first round would never end. Give a finite interval, or leave it out."
        )


def prepare_run(
    task: Any, algorithm: Algorithm, schedule: Schedule, d: int, *, attack: Attack | None, label_smoothing: float
) -> tuple[Any, Algorithm]:
    """The task with the labels and the clipping of this run, and the algorithm for its models of d numbers.

    Args:
        task: with its accumulation of gradients. It is not changed.
        schedule: from `check_run`.
    """
    if isinstance(attack, LabelFlip):
        task = _flip_labels(task, attack.workers)
    task = with_label_smoothing(task, label_smoothing)
    algorithm = scale_private_batch(algorithm, task)
    sizes = getattr(getattr(task, "partition", None), "sizes", None)
    if isinstance(algorithm, WeighsBySamples) and sizes is not None:
        algorithm = algorithm.with_sample_counts([int(size) for size in sizes])
    task = weigh_samples_once(task, algorithm)
    warn_if_unclipped(algorithm, task)
    privacy = algorithm.get_privacy()
    if privacy is not None and privacy.batch > 1:
        task = with_clipped_examples(task, cast("float", privacy.clip), privacy.batch)
    return task, prepare(algorithm, schedule, d, getattr(task, "layout", None))


def weigh_samples_once(task: Any, algorithm: Algorithm) -> Any:
    """The task, without weights of its own if the algorithm weighs the workers. Its buffers get the weights that remain."""
    weights = get_sample_counts(algorithm)
    if inspect.ismethod(task) and has_method(task.__self__, "get_worker_weights"):  # such as `task.gradient`
        return getattr(weigh_samples_once(task.__self__, algorithm), task.__name__, task)
    own = task.get_worker_weights() if has_method(task, "get_worker_weights") else None
    if weights is not None and own is not None:
        if hasattr(type(task), "with_equal_workers"):  # not that of an inner task, which would come back bare
            task = task.with_equal_workers()
        else:
            warnings.warn(
                f"Each sample counts twice: both {type(task).__name__} and {type(algorithm).__name__} weigh the workers by "
                "their samples. Leave out weigh_by_samples(), or give the task a method with_equal_workers().",
                stacklevel=2,
            )
    buffers_of(task).sample_weights = weights if weights is not None else own
    return task


def _flip_labels(task: Any, workers: Sequence[int]) -> Any:
    """A task in which these workers have wrong labels."""
    if hasattr(type(task), "with_flipped_labels"):  # not that of an inner task, which would come back bare
        return task.with_flipped_labels(workers)
    if not hasattr(task, "flip_labels"):
        warnings.warn(
            f"LabelFlip does nothing here: {type(task).__name__} has no method flip_labels(workers), and the attackers send "
            f"honest messages. Add that method, or give workers {list(workers)} wrong labels yourself.",
            stacklevel=6,
        )
        return task
    oracle = getattr(task, "oracle", None)
    task = copy.deepcopy(task, {id(oracle): oracle})  # the caller reads the run's buffers from its oracle
    task.flip_labels(workers)
    return task
