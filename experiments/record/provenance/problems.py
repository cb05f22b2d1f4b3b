"""Describes a `gossip.Problem` in the record of `experiments.run`, under the keys that a model's loss and metrics have."""

import inspect
from functools import partial
from types import FunctionType
from typing import Any

from experiments.record.provenance.python_objects import _describe_task_part, read_closure
from gossip.problem import Problem


def list_problem_functions(task: object) -> dict[str, Any]:
    """Return the functions of a `Problem` by their arguments' names, or {} for any other task."""
    if not isinstance(task, Problem):
        return {}
    return {"loss": task._loss, "gradient": task._gradient, "metrics": task._metrics or None}


def describe_problem(task: object) -> dict[str, Any]:
    """Return the arguments of a `Problem` as options of the config's task, or {} for any other task."""
    if not isinstance(task, Problem):
        return {}
    # A solver's last digits may differ between calls, so the optimum counts only by its rounded distance from the start.
    distance = None if task._optimum is None else float(f"{(task._optimum - task._x0).norm():.3g}")
    arguments = {"x0": task._x0, "initial_distance": distance, "noise": task._noise, "vectorize": task._vectorize}
    node = _describe_task_part(list_problem_functions(task) | arguments)
    for name, function in (("loss", task._loss), ("gradient", task._gradient)):
        if isinstance(function, FunctionType):  # its digest leaves out the functions that it has captured
            captured = *(function.__defaults__ or ()), *read_closure(function).values()
            if calls := [each for each in captured if inspect.isroutine(each) or isinstance(each, partial)]:
                node[name]["calls"] = _describe_task_part(calls)
    return node
