"""Checks that the processes of a run have built the same `Problem`. Its data are inside its functions, so it has no hash."""

import math
from collections.abc import Sequence

import torch

from gossip.accumulation import _without_accumulation
from gossip.problem import Problem

_PROBED_WORKERS = 16


def probe_problem(task: object) -> list[float]:
    """Return the norm of a `Problem`'s start, and some workers' gradient norms and losses there. Other tasks give []."""
    problem = _without_accumulation(task)
    if not isinstance(problem, Problem) or (problem._loss is None and problem._gradient is None):
        return []
    start = problem.initial()
    workers = torch.arange(problem.n if problem._vectorize else min(problem.n, _PROBED_WORKERS))
    result = problem.gradient(start.repeat(len(workers), 1), workers, 0)
    gradients, *losses = result if isinstance(result, tuple) else (result,)
    return torch.cat([start.norm()[None], gradients.norm(dim=1), *losses]).nan_to_num(0, 0, 0).tolist()


def refuse_other_problem(expected: Sequence[float], found: Sequence[float]) -> None:
    """Raise ValueError if the results of `probe_problem` in two processes differ by more than rounding."""
    rounding = 1e-5 * max(map(abs, expected), default=0.0)
    if not all(math.isclose(one, other, rel_tol=1e-3, abs_tol=rounding) for one, other in zip(expected, found)):
        raise ValueError(
            "The processes have built different problems: their losses or gradients differ at the start. Each process calls "
            "the task's function itself, so draw its data from a generator with a seed, such as default_rng(seed)."
        )
