"""`grad(x)` of an algorithm under `wrap`: the gradient that the loop has computed, or that of its closure at other weights."""

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor

from gossip.algorithm import Algorithm
from gossip.clocks.gradient import Aside
from gossip.clocks.kept_gradient import inherits_unread_gradient
from gossip.devices import users_default
from gossip.wrapping.model.model_row import ModelRow, RowSlice
from graphs import Incompatible


class Closure:
    """The closure of one step. It can be evaluated again at other weights, with the same random numbers (dropout).

    Args:
        again: returns the context of each further call.
        refusal: if the closure covers only a part of the step's batch, the reason and the remedy.

    Attributes:
        loss: its result at the model's own weights.
    """

    def __init__(
        self, function: Callable[[], Any], row: ModelRow, again: Aside = contextlib.nullcontext, refusal: str = ""
    ) -> None:
        self.function = function
        self.refusal = refusal
        self._again = again
        self._repeats = 0
        self.row = row
        self._random = _get_random_state(row.x.device)
        with torch.enable_grad(), users_default():
            self.loss = function()

    def evaluate_at(self, x: Tensor) -> Any:
        """Run the closure at the weights x (1, d), and return its loss.

        The parameters keep the resulting gradients. The weights and buffers are restored.
        """
        self._repeats += 1
        for p in self.row.params:
            p.grad = None
        with self._again(), self._replay_random_state(), self._swap_in(x), torch.enable_grad(), users_default():
            return self.function()

    @contextlib.contextmanager
    def _swap_in(self, x: Tensor) -> Iterator[None]:
        """Within this context, give the model the weights x. Restore its weights and buffers afterwards."""
        row = self.row
        weights = row.weights.shown.clone()
        buffers = [buffer.clone() for buffer in row.buffers]
        row.weights.overwrite(x)
        try:
            yield
        finally:
            row.weights.overwrite(weights)
            for buffer, old in zip(row.buffers, buffers):
                buffer.copy_(old)

    @contextlib.contextmanager
    def _replay_random_state(self) -> Iterator[None]:
        device = self.row.x.device
        now = _get_random_state(device)
        _set_random_state(device, self._random)
        try:
            yield
        finally:
            _set_random_state(device, now)


class LoopGradient:
    """The `grad` argument for one call of `Algorithm.compute`. Create it directly before that call.

    Args:
        part: the parameters: all, or those of a bucket.
        algorithm: the algorithm that calls it.
        closure: the closure passed to `step`, if there is one.
        scale: the loss scale of a GradScaler.
        model: the row that stands for the loop's weights; by default the one that the model shows.
    """

    def __init__(
        self,
        part: RowSlice,
        algorithm: Algorithm,
        closure: Closure | None = None,
        scale: Tensor | None = None,
        model: Tensor | None = None,
    ) -> None:
        self.part = part
        self.algorithm = algorithm
        self.closure = closure
        self.scale = scale
        self._model = part.row.weights.shown[:, part.columns] if model is None else model
        self._version: int | None = part.row.x._version  # None once the loop's own gradient is gone
        self._steps = part.steps  # the optimizer's steps do not change that version

    def __call__(self, x: Tensor) -> Tensor:
        if not self._is_loop_model(x):
            self._evaluate_closure(x)
        scale = self.scale
        self.scale = None  # Gradients are unscaled in place, so only once.
        reads = self.algorithm.reads_gradient
        if inherits_unread_gradient(self.algorithm):  # a sparse gradient must reach its optimizer as it is
            reads = not any(p.grad is not None and p.grad.is_sparse for p in self.part.params)
        return self.part.gradient(scale, reads)

    def loss(self, x: Tensor) -> Tensor:
        """Return the closure's loss (1,) at the weights x (1, d)."""
        value = self._read_loss(x)
        if value is None:
            raise ValueError(
                f"{type(self.algorithm).__name__} reads the loss, but the closure has returned None. End it with `return loss`."
            )
        return torch.as_tensor(value, dtype=x.dtype, device=x.device).detach().reshape(1).clone()

    def _read_loss(self, x: Tensor) -> Any:
        if self.closure is not None and self.closure.refusal:
            raise Incompatible(f"{type(self.algorithm).__name__} reads the loss of a batch. {self.closure.refusal}")
        if self.closure is not None and self._is_loop_model(x):
            return self.closure.loss  # `step` has evaluated it already
        return self._evaluate_closure(x)

    def _is_loop_model(self, x: Tensor) -> bool:
        """Return whether the gradient that the loop has computed is still there, and was computed at the weights x."""
        if (self._version, self._steps) != (self.part.row.x._version, self.part.steps):
            return False
        return x.data_ptr() == self._model.data_ptr() or torch.equal(x, self._model)

    def _evaluate_closure(self, x: Tensor) -> Any:
        if self.closure is None:
            raise Incompatible(
                f"{type(self.algorithm).__name__} evaluates the loss at other weights than the model's, so it needs a closure. "
                "Call optimizer.step(closure) with a function that computes the loss of the whole batch, calls backward() and "
                "returns the loss. A closure of this kind cannot be used with buckets or a GradScaler."
            )
        if refusal := self.closure.refusal:
            raise Incompatible(f"{type(self.algorithm).__name__} evaluates a batch at several weights. {refusal}")
        self._version = None
        return self.closure.evaluate_at(x)


def _get_random_state(device: torch.device) -> list[Tensor]:
    states = [torch.get_rng_state()]
    if device.type != "cpu":
        states.append(torch.get_device_module(device).get_rng_state(device))
    return states


def _set_random_state(device: torch.device, states: list[Tensor]) -> None:
    torch.set_rng_state(states[0])
    if device.type != "cpu":
        torch.get_device_module(device).set_rng_state(states[1], device)
