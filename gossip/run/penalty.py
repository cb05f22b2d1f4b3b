"""Asks methods and tasks for their nonsmooth penalties, and finds the runs in which the two differ."""

import logging
import math
from typing import Protocol, runtime_checkable

from torch.optim import Optimizer

from gossip.accumulation import Accumulated
from gossip.utils.caveat import Caveat
from graphs.origin import is_defined_in


@runtime_checkable
class HasProx(Protocol):
    def _get_l1_of_prox(self) -> float | None:
        """Return the weight of ‖x‖₁, or None if a subclass has its own proximal operator."""
        ...

    def _check_optimizer(self, optimizer: Optimizer) -> None:
        """Raise `Incompatible` if the optimizer would change the penalty."""
        ...


@runtime_checkable
class _KnowsOptimum(Protocol):
    def _get_l1_of_optimum(self) -> float:
        """Return the weight of ‖x‖₁ in the function whose optimum the task knows."""
        ...


def get_task_l1(task: object) -> float | None:
    """Return the task's weight of ‖x‖₁, or None if it knows no optimum."""
    if isinstance(task, Accumulated):
        task = task.task
    return task._get_l1_of_optimum() if isinstance(task, _KnowsOptimum) else None


def get_method_l1(algorithm: object) -> float | None:
    """Return the algorithm's weight of ‖x‖₁, or None if it has a `prox` of the user's."""
    return algorithm._get_l1_of_prox() if isinstance(algorithm, HasProx) else 0.0


def describe_other_penalty(algorithm: object, task: object) -> str:
    """Return a caveat if the algorithm is not known to apply the task's penalty, or else ""."""
    measured, applied = get_task_l1(task), get_method_l1(algorithm)
    if measured is None or (applied is not None and math.isclose(applied, measured)):
        return ""
    if not isinstance(algorithm, HasProx) and not is_defined_in(type(algorithm), "gossip"):
        text = (
            f"the suboptimality and the distance refer to the optimum with task.l1={measured:g}, which the gradients leave "
            "out, so they may not reach 0 unless the method applies it itself"
        )
        return Caveat(text, text)
    if applied is None:
        method = "has its own prox"
    elif isinstance(algorithm, HasProx):
        method = f"has l1={applied:g}"
    else:
        method = "is not one of the proximal methods that apply this penalty, such as PG-EXTRA"
    optimum = f"with task.l1={measured:g}" if measured else "without an L1 penalty"
    text = f"the suboptimality and the distance refer to the optimum {optimum}, but the method {method}, so they may not reach 0"
    return Caveat(text, text)


def warn_of_other_penalty(algorithm: object, task: object) -> None:
    """Log the text of `describe_other_penalty`."""
    if text := describe_other_penalty(algorithm, task):
        logging.getLogger("gossip").warning("%s", text)
