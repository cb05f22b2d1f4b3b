"""Notices if a method's formulas draw from a generator of NumPy or Python, which gives all local workers the same numbers."""

import inspect
import pickle
import random
from collections.abc import Iterator
from typing import Any

import numpy as np

from gossip import rng
from gossip.utils.new_types import resolve_imports_of

WATCHED_ROUNDS = 100
ADVICE = (
    "Use run.randn_like or run.rand_like, which follow the run's seed. For a draw that all workers share, add shared=True, or "
    "use run.coin or run.pick."
)
_KINDS = np.random.Generator, np.random.RandomState, random.Random


def find_generators(method: object) -> list[Any]:
    """Return the generators that are attributes of the method, or top-level names where its formulas are defined."""
    return [value for scope in _list_scopes(method) for value in list(scope.values()) if type(value) in _KINDS]


def _list_scopes(method: Any) -> Iterator[Any]:
    yield vars(method)
    yield from map(vars, type(method).__mro__)
    formulas = [inspect.unwrap(getattr(type(method), name)) for name in ("start", "local_step", "round")]
    for formula in filter(inspect.isfunction, formulas):
        resolve_imports_of(formula)
    yield from {id(each): each for each in (getattr(f, "__globals__", {}) for f in formulas)}.values()


class DrawWatch:
    """Compares the generators before and after each stretch of the formulas, between which the task may draw from them.

    Args:
        name: the method's name, for errors.
        own: the generators to watch besides the global ones.
        refuses: whether a draw from a global one raises an error.
    """

    def __init__(self, name: str, own: list[Any], refuses: bool) -> None:
        self.has_drawn = False
        self._name = name
        self._own = own
        self._refuses = refuses

    def begin(self) -> None:
        self._states = self._read()

    def end(self) -> None:
        states = self._read()
        self.has_drawn |= states != self._states
        if self._refuses and states[0] != self._states[0]:
            raise TypeError(self.describe())

    def describe(self) -> str:
        return (
            f"{self._name} draws from NumPy or from Python's random, so all workers of a process get the same numbers. "
            f"{ADVICE}"
        )

    def _read(self) -> tuple[Any, list[Any]]:
        return rng.host_generators(), [_read_state(each) for each in self._own]


def _read_state(generator: Any) -> Any:
    if isinstance(generator, random.Random):
        return generator.getstate()
    is_legacy = isinstance(generator, np.random.RandomState)
    return pickle.dumps(generator.get_state(legacy=False) if is_legacy else generator.bit_generator.state)
