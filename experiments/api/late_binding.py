"""Finds the values of a sweep's axis that a loop has built from one function, which then reads the last data in all of them."""

import dataclasses
from collections.abc import Hashable, Mapping
from functools import partial
from types import FunctionType
from typing import Any

from experiments.record.provenance.problems import describe_problem, list_problem_functions
from experiments.record.provenance.python_objects import read_closure
from experiments.record.provenance.settings import dump
from gossip import Problem


def refuse_equal_values(values: Mapping[str, Any]) -> None:
    """Raise ValueError if two of these values, by their titles, are different problems or functions that must act alike."""
    first_of: dict[Hashable, tuple[str, list[int]]] = {}
    for title, value in values.items():
        holders: list[int] = []
        first, their_holders = first_of.setdefault(_spell(value, holders), (title, holders))
        if their_holders != holders:
            raise ValueError(
                f"{first} and {title} have the same code and read the same values. A function that a loop defines reads the "
                "loop's variables when it is called, and so gets their last values. Bind them with functools.partial. For "
                'problems, pass a function that makes one, as in sweep(make_problem, over={"task.spread": [1, 10]}).'
            )


def _spell(value: Any, holders: list[int], depth: int = 8) -> Hashable:
    """Return a key that only values with one behaviour share. Add the ids of their problems and functions to `holders`."""
    if isinstance(value, str | int | float | None):
        return repr(value)
    if type(value) is Problem:
        holders.append(id(value))
        options = describe_problem(value) | {"initial_distance": None}  # equal formulas have one optimum
        parts = [dump(options), value.n, value._penalty, list_problem_functions(value)]
    elif isinstance(value, FunctionType):
        holders.append(id(value))
        parts = [id(value.__code__), id(value.__globals__), vars(value), value.__defaults__, value.__kwdefaults__]
        parts += read_closure(value).values()
    elif type(value) is partial:
        parts = [value.func, value.args, value.keywords]
    elif dataclasses.is_dataclass(value) and not isinstance(value, type) and hasattr(value, "__dict__"):
        parts = list(vars(value).items())
    elif type(value) in (list, tuple, dict) and len(value) <= 16:
        parts = list(value.items() if isinstance(value, dict) else value)
    else:
        return id(value)
    return (type(value), *(_spell(part, holders, depth - 1) for part in parts)) if depth else object()
