"""Lets `experiments.run` take a function that makes a task, as the command does with `task=FILE.py:NAME`."""

import inspect
from collections.abc import Callable, Mapping
from enum import Enum
from functools import partial
from numbers import Integral
from pathlib import PurePath
from typing import Any, NamedTuple

import torch

from experiments._signatures import read_signature
from experiments.data.models import seeded
from experiments.data.protocols import check_task
from experiments.record.provenance.python_objects import _describe_task_part, describe_object

_FOR_MODELS = "A function without data must make a task, such as a gossip.Problem. For a model, pass train and test."


class TaskMaker(NamedTuple):
    """A function with the options `task.NAME` of a call. It gets the run's `n` and `seed` if it takes them."""

    function: Callable[..., Any]
    options: Mapping[str, Any]

    @property
    def defaults(self) -> dict[str, Any]:
        parameters = read_signature(self.function).parameters
        return {name: each.default for name, each in parameters.items() if each.default is not each.empty}

    def bind(self, config: Mapping[str, Any]) -> dict[str, Any]:
        """Return the function's arguments in the run with this config. Raise ValueError if it cannot take them."""
        signature = read_signature(self.function)
        linked = {key: config[key] for key in ("n", "seed") if key in signature.parameters}
        arguments = linked | dict(self.options)
        try:
            signature.bind_partial(**arguments)  # a misspelt option explains a missing one
            signature.bind(**arguments)
        except TypeError as error:
            advice = 'Pass options as in **{"task.NAME": 1}, or in over=.'
            raise ValueError(
                f"The function of ({', '.join(signature.parameters)}): {error}. {advice} {_FOR_MODELS}"
            ) from None
        return arguments

    def make(self, config: Mapping[str, Any]) -> Any:
        """Return the task. The global generators follow the function's `seed`, so its arguments determine its data."""
        task = self.call(self.bind(config))
        try:
            check_task(task)
        except TypeError:
            raise ValueError(f"The function returned a {type(task).__name__}. {_FOR_MODELS}") from None
        return task

    def call(self, arguments: Mapping[str, Any], default_seed: int = 0) -> Any:
        """Call the function, with the global generators seeded by its argument `seed`, or else by `default_seed`."""
        dtype = torch.get_default_dtype()

        def call() -> Any:
            torch.set_default_dtype(dtype)  # `seeded` has set float32
            return self.function(**arguments)

        seed = arguments.get("seed")
        return seeded(int(seed) if isinstance(seed, Integral) else default_seed, call)

    def describe(self, config: Mapping[str, Any]) -> dict[str, Any]:
        """Return the config's task: the function and its arguments. The data follow from these, so they have no hash."""
        return self.describe_call(self.bind(config))

    def describe_call(self, given: Mapping[str, Any]) -> dict[str, Any]:
        """Return a config node with the function, the `given` arguments, and the defaults of the others."""
        node = _describe_task_part(self.function)
        if node.pop("_partial_", False):
            node["kind"] = node.pop("_target_")
        arguments = describe_object({key: _spell(each) for key, each in (self.defaults | dict(given)).items()})
        return node | {f"{key}_" if key in node else key: each for key, each in arguments.items()}


def _spell(value: object) -> object:
    """Return a path, an enum's member, a dtype or a device as the command's text. Its class would not tell it from others."""
    if isinstance(value, torch.dtype | torch.device):
        return str(value).removeprefix("torch.")
    if isinstance(value, Enum) and not isinstance(value, str | int):
        return value.name
    return str(value) if isinstance(value, PurePath) else value


def read_maker(function: Any, options: Mapping[str, Any]) -> TaskMaker:
    """Return the maker. The keywords of a `partial` count as options, so that both spellings have one identity."""
    if not isinstance(function, partial):
        return TaskMaker(function, options)
    inner = partial(function.func, *function.args) if function.args else function.func
    return TaskMaker(inner, function.keywords | dict(options))


def makes_task(model: object) -> bool:
    """Return whether the first argument of a call without data is a function."""
    return inspect.isroutine(model) or isinstance(model, partial)
