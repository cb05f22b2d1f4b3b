"""Makes a convex task measure the function that a run minimizes, F(x) = Σ pᵢ fᵢ(x) + (λ/2)‖x‖² + l1 ‖x‖₁."""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from torch import Tensor

from experiments.data.protocols import Task
from experiments.data.tasks.linear import Linear
from experiments.data.tasks.quadratic import Quadratic
from experiments.record.evaluation.keys import OF_OPTIMUM
from gossip.accumulation import _without_accumulation
from gossip.algorithm import Algorithm, get_sample_counts
from gossip.problem import Problem
from gossip.run.decay_meaning import describe_other_decay, find_decays
from gossip.run.penalty import get_method_l1, get_task_l1
from graphs import Schedule


@dataclass(frozen=True)
class _WithoutOptimum:
    """Evaluates a task whose optimum is not that of the run. Its `loss` is the task's own f."""

    task: Linear | Quadratic

    def evaluate(self, x: Tensor) -> dict[str, Tensor]:
        others = {name: values for name, values in self.task.evaluate(x).items() if name not in OF_OPTIMUM}
        return {"loss": self.task.objective(x)} | others


def find_measured_task(
    task: Task, algorithm: Algorithm, schedule: Schedule, clock: Any, honest: Sequence[int] | None
) -> Any:
    """Return what evaluates in place of a task that knows an optimum, or None if the task's own metrics are right.

    `honest` are the workers that do not attack, if any do. A task that has an L1 penalty is measured with that one.
    """
    inner: Any = _without_accumulation(task)
    if not isinstance(inner, Linear | Quadratic | Problem):
        return None
    counts = get_sample_counts(algorithm)
    l2 = _find_l2(algorithm, schedule, clock)
    l1 = 0.0 if get_task_l1(inner) else get_method_l1(algorithm)
    is_same = counts is None and l2 == 0 and l1 == 0
    if isinstance(inner, Problem):
        return None if is_same else inner._with_penalty(l2 if counts is None else None, l1)
    if is_same and honest is None:
        return None
    is_built_in = type(inner) in (Linear, Quadratic) and "evaluate" not in vars(inner)
    if is_built_in and l2 is not None and l1 is not None:
        with suppress(ValueError):  # no optimum is found
            return inner.with_objective(counts, honest or range(inner.n), l2, l1)
    return None if is_same else _WithoutOptimum(inner)


def lacks_optimum(measured: object) -> bool:
    """Return whether a result of `find_measured_task` leaves out metrics that the task has."""
    return isinstance(measured, _WithoutOptimum) or (isinstance(measured, Problem) and bool(measured._omitted))


def _find_l2(algorithm: Algorithm, schedule: Schedule, clock: Any) -> float | None:
    """Return the λ of the weight decay, or None if it is not known to be a penalty. A decoupled one, as in AdamW, has 0."""
    decays = {(decay, is_coupled) for decay, is_coupled in find_decays(algorithm) if is_coupled is not False}
    if not decays:
        return 0.0
    decay, is_coupled = decays.pop()
    return decay if is_coupled and not decays and not describe_other_decay(algorithm, schedule, clock) else None
