"""Serves a user's gradient function that takes row i for worker i, and notices one that writes to its input."""

import logging
import sys
import traceback
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from gossip.accumulation import Accumulated, _Around
from gossip.algorithm import State
from gossip.clocks.rounds import CHANGED_MODELS, checked_gradient
from gossip.utils.caveat import Caveat
from gossip.utils.once import warn_once
from graphs.origin import _OURS, is_defined_in

log = logging.getLogger("gossip")
TaskGradient = Callable[[Tensor, Tensor, Any], Any]  # (models, worker ids, step) → gradients, or gradients and losses

COMPARED_COLUMNS = 4096
_PROPERTIES = [getattr(Tensor, name).__get__ for name in ("shape", "ndim", "dtype", "device")]
_AUTOGRAD = torch.autograd.grad, torch.autograd.backward, Tensor.backward
_ONE_BY_ONE = Tensor.__iter__, Tensor.unbind, Tensor.tolist, Tensor.__getitem__
_WITHOUT_VALUES = Tensor.__len__, Tensor.size, Tensor.numel, Tensor.dim, *_PROPERTIES
ROW_RULE = (
    "Rows of x may be missing or permuted, so index the data by `workers`, as in x - b[workers], and sum the workers' "
    "losses"
)
CHANGES_INPUT = Caveat(
    "The gradient function has changed its input in place, which may be the workers' models or serve further batches. "
    "Unless you mean that, as in a projection, use out-of-place operations, or x.numpy().copy().",
    "the gradient function changes its input in place",
)


class GradientWatch:
    """Watches the calls that one run of n workers makes of a gradient function, unless that is a built-in task's.

    Attributes:
        is_quiet: whether to give no warning, as in a trial run.
    """

    def __init__(self, gradient: TaskGradient, n: int) -> None:
        self._accumulates = False
        while isinstance(wrapper := getattr(gradient, "__self__", None), _Around):
            self._accumulates |= isinstance(wrapper, Accumulated)
            gradient = getattr(wrapper.task, "gradient", wrapper.task)
        self.is_quiet = False
        self._is_ours = is_defined_in(gradient, *_OURS)
        self._is_method = hasattr(gradient, "__self__")  # of a task, whose interface has any number of rows
        self._everyone = list(range(n))
        self._takes_any_rows: bool | None = None  # None until rows first are missing or permuted
        self._calls = 0

    def call(self, gradient: TaskGradient, x: Tensor, workers: Tensor, step: int | Tensor, state: State = None) -> Any:
        """Return the result of `checked_gradient`. Pass the algorithm's `state` unless x is a copy that nobody reads again."""
        if self._is_ours:
            return checked_gradient(gradient, x, workers, step)
        self._calls += 1
        is_read_again = state is not None or self._accumulates
        # NumPy's writes raise no version. Later calls count too, since a product leaves a start at zero unchanged.
        is_compared = is_read_again and self._calls.bit_count() == 1 and x.is_cpu and x.numel()
        before = _sample_columns(x).clone() if is_compared else None
        result = self.call_unchecked(lambda *args: checked_gradient(gradient, *args), x, workers, step)
        if before is not None:
            self._check_input(x, before, getattr(state, "x", None), result[0] if isinstance(result, tuple) else result)
        return result

    def call_unchecked(self, gradient: TaskGradient, x: Tensor, workers: Tensor, step: int | Tensor) -> Any:
        """Call the function, and explain its errors. Unless it `takes_any_rows`, it gets those of all workers in their order."""
        if self._is_ours:
            return gradient(x, workers, step)
        try:
            if self._takes_any_rows or workers.tolist() == self._everyone:
                return gradient(x, workers, step)
            if self._takes_any_rows is None:
                reads = Reads(workers)
                try:
                    with reads:
                        result = gradient(x, workers, step)
                    if self.takes_any_rows(reads):
                        return result
                except Exception:  # as x - b raises for some of the rows
                    if reads.was_read:
                        raise
                finally:
                    self._takes_any_rows = self.takes_any_rows(reads)
            return _call_with_all_rows(gradient, x, workers, step, len(self._everyone))
        except Exception as error:
            if isinstance(step, Tensor) or workers.tolist() != self._everyone:
                _add_hint(error, _describe_call(x, workers, step))
            raise

    def takes_any_rows(self, reads: "Reads") -> bool:
        """Return whether the function suits missing rows, given what a call has done with `workers`.

        A plain function that differentiates several rows at once does not, as torch's losses divide by their number.
        """
        return reads.was_read and (self._is_ours or self._is_method or not reads.joins_rows)

    def _check_input(self, x: Tensor, before: Tensor, models: object, g: Tensor) -> None:
        """Refuse a gradient g that has overwritten the models. Any other write may be meant, as by `Embedding(max_norm=…)`."""
        rounding = 16 * torch.finfo(x.dtype).eps if x.is_floating_point() else 0  # as finite differences leave it
        if torch.allclose(_sample_columns(x), before, rounding, rounding, equal_nan=True):
            return
        if isinstance(models, Tensor) and g.layout == torch.strided and g.data_ptr() == models.data_ptr():
            raise ValueError(CHANGED_MODELS)
        self._warn(CHANGES_INPUT)

    def _warn(self, text: str) -> None:
        if not self.is_quiet:
            warn_once(log, text, about=self)


def _call_with_all_rows(gradient: TaskGradient, x: Tensor, workers: Tensor, step: int | Tensor, n: int) -> Any:
    """Call the function with worker i in row i, and return the results of `workers`. The first model stands in for the others."""
    everyone = torch.arange(n, device=workers.device)
    rows = torch.zeros_like(everyone).index_copy_(0, workers, everyone[: len(workers)])
    result = gradient(x[rows], everyone, step[rows] if isinstance(step, Tensor) and step.ndim else step)
    if not isinstance(result, tuple):
        return result[workers]
    g, losses = result[0], torch.as_tensor(result[1])
    return g[workers], losses[workers] if losses.shape[:1] == (n,) else losses


def _sample_columns(x: Tensor) -> Tensor:
    return x.detach()[..., :: 1 + x.shape[-1] // COMPARED_COLUMNS]


def _add_hint(error: Exception, hint: str) -> None:
    if type(error) is ValueError and list(map(type, error.args)) == [str]:  # the command prints only its message
        error.args = (f"{error}\n{hint}",)
    else:
        error.add_note(hint)


def _describe_call(x: Tensor, workers: Tensor, step: int | Tensor) -> str:
    shapes = f"The gradient function got x of shape {tuple(x.shape)}, workers of shape {tuple(workers.shape)}"
    if not isinstance(step, Tensor):
        return f"{shapes} and step={step}. {ROW_RULE}."
    return (
        f"{shapes} and step of shape {tuple(step.shape)}. {ROW_RULE}. Each row has its own step, so use step[:, None]."
    )


class Reads(TorchFunctionMode):
    """Records whether a tensor's values are read, other than by TorchScript or in another thread, and whether autograd runs.

    A subclass of Tensor would miss `torch.func`, and fail in `torch.compile`.
    """

    def __init__(self, tensor: Tensor) -> None:
        super().__init__()
        self.was_read = False
        self._is_iterated = False
        self._backward_passes = 0
        self._tensor = tensor

    @property
    def joins_rows(self) -> bool:
        """Whether autograd has run, other than in an `Oracle` or once for each element in a loop over the tensor."""
        return self._backward_passes > 0 and not (self._is_iterated and self._backward_passes >= len(self._tensor))

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if torch.compiler.is_compiling():
            self.was_read = True  # compiled code cannot be watched
        elif func in _AUTOGRAD:
            modules = (frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_stack(sys._getframe()))
            self._backward_passes += not any(name.startswith("gossip.oracle.") for name in modules)
        elif func in _ONE_BY_ONE and args[0] is self._tensor:
            self.was_read = self._is_iterated = True
        elif not self.was_read and func not in _WITHOUT_VALUES:
            self.was_read = self._is_in((*args, *kwargs.values()))
        return func(*args, **kwargs)

    def _is_in(self, value: Any) -> bool:
        if isinstance(value, tuple | list):
            return any(map(self._is_in, value))
        # `torch.func` and `torch.LongTensor(workers)` make new tensors on the same memory, without a call that is seen here.
        if isinstance(value, Tensor):
            value = torch.func.debug_unwrap(value)
        is_alike = type(value) is Tensor and (value.dtype, value.layout) == (self._tensor.dtype, torch.strided)
        return is_alike and value.data_ptr() == self._tensor.data_ptr()
