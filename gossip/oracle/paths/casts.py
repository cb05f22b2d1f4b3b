"""Mixed precision under `torch.func.vmap`, where `torch.autocast` misses most operations.

Each kind of device has its own list of operations that autocast runs in low precision or in float32. So the casts are not listed
here. A trial pass of one worker under the device's autocast shows them, and the pass of all workers repeats them explicitly.
"""

import contextlib
from collections.abc import Callable, Generator, Hashable, Iterator
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from gossip.devices import fork_rng
from gossip.oracle.calls import mapped
from gossip.oracle.halving import is_out_of_memory

CASTABLE = torch.float32, torch.bfloat16, torch.float16  # autocast leaves float64 unchanged


class Rule(NamedTuple):
    """The dtype to which a call's floating-point arguments are cast, or None; and the dtypes of its floating-point results."""

    arguments: torch.dtype | None
    results: tuple[torch.dtype, ...]


class Casts(TorchFunctionMode):
    """Gives every call of a torch function under vmap the dtypes that it has under `torch.autocast`.

    >>> casts, weights = Casts(torch.device("cpu"), torch.bfloat16), torch.ones(3, 2, 2)
    >>> def forward(weight):
    ...     return torch.nn.functional.linear(torch.ones(1, 2), weight, weight[0])
    >>> casts.learn(lambda: forward(weights[0]))
    >>> with casts.applied():
    ...     torch.vmap(forward)(weights).dtype
    torch.bfloat16
    """

    def __init__(self, device: torch.device, dtype: torch.dtype) -> None:
        super().__init__()
        self.device = device
        self.dtype = dtype
        self._rules: dict[Hashable, Rule] = {}
        self._learning = False

    def learn(self, forward: Callable[[], Any]) -> None:
        """Record the dtypes of each call in a forward pass of one worker. The pass leaves torch's generators unchanged."""
        self._learning = True
        try:
            with fork_rng(self.device), self.applied():
                forward()
        finally:
            self._learning = False

    @contextlib.contextmanager
    def applied(self) -> Generator[None]:
        """Apply the casts inside this context. Autocast stays enabled, because a model may query it or switch it off."""
        with torch.autocast(self.device.type, self.dtype, cache_enabled=False), self:
            yield

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if not _floats((args, kwargs)):
            return func(*args, **kwargs)
        kind = self.device.type
        key = func, torch.is_autocast_enabled(kind), torch.get_autocast_dtype(kind), _describe((args, kwargs))
        if self._learning:
            result = func(*args, **kwargs)
            if key not in self._rules:
                self._rules[key] = self._infer_rule(func, args, kwargs, result)
            return result
        rule = self._rules.get(key)
        if rule is not None and rule.arguments is not None:
            args, kwargs = _cast_arguments((args, kwargs), rule.arguments)
        with torch.autocast(kind, enabled=False):
            result = func(*args, **kwargs)
        if rule is None and _floats(result):
            raise RuntimeError(f"the trial pass under autocast did not call {func} with these dtypes")
        if rule is None or rule.arguments is None:
            return result
        return _cast_results(result, rule.results)

    def _infer_rule(self, func: Any, args: Any, kwargs: Any, result: Any) -> Rule:
        """Infer a call's casts by comparing its result under autocast with its result without autocast."""
        given = _floats((args, kwargs))
        results = _floats(result)
        dtypes = tuple(t.dtype for t in results)
        in_place = any(t is argument for t in results for argument in given)
        if in_place or not results:
            return Rule(None, dtypes)
        copies, named_copies = mapped(torch.clone, (args, kwargs))  # the call may write to running statistics
        try:
            with torch.autocast(self.device.type, enabled=False):
                plain = tuple(t.dtype for t in _floats(func(*copies, **named_copies)))
        except RuntimeError as error:
            if is_out_of_memory(error):
                raise
            plain = None  # without autocast, a product of two different dtypes fails
        if plain != dtypes:
            return Rule(dtypes[0], dtypes)
        if dtypes[0] != torch.float32 and any(t.dtype == torch.float32 and t.ndim for t in given):
            # A norm with weights in float32 computes in float32 and rounds once. Vmap's form of it needs a single dtype.
            return Rule(torch.float32, dtypes)
        return Rule(None, dtypes)


def _leaves(nested: Any) -> Iterator[Any]:
    if isinstance(nested, tuple | list | dict):
        for value in nested.values() if isinstance(nested, dict) else nested:
            yield from _leaves(value)
    else:
        yield nested


def _floats(nested: Any) -> list[Tensor]:
    return [leaf for leaf in _leaves(nested) if isinstance(leaf, Tensor) and leaf.dtype in CASTABLE]


def _describe(arguments: Any) -> Hashable:
    """Return the properties of the arguments that determine a result's dtype. Torch promotes 0-d tensors differently."""
    described: list[Hashable] = []
    for leaf in _leaves(arguments):
        if isinstance(leaf, Tensor):
            described.append((leaf.dtype, leaf.device.type, leaf.ndim == 0))
        elif isinstance(leaf, torch.dtype | bool | str):
            described.append(leaf)
    return tuple(described)


def _cast_arguments(arguments: Any, dtype: torch.dtype) -> Any:
    """Cast the floating-point arguments to `dtype`.

    A tensor that is passed twice is cast once, because attention uses one projection if query, key and value are identical.
    """
    cast = {id(t): t for t in _floats(arguments)}
    cast = {key: t.to(dtype) for key, t in cast.items()}
    return mapped(lambda t: cast.get(id(t), t), arguments)


def _cast_results(result: Any, dtypes: tuple[torch.dtype, ...]) -> Any:
    found = _floats(result)
    if len(found) != len(dtypes):  # for example, a split into another number of parts than in the trial pass
        dtypes = dtypes[:1] * len(found)
    cast = {id(t): t.to(dtype) for t, dtype in zip(found, dtypes)}
    return mapped(lambda t: cast.get(id(t), t), result)
