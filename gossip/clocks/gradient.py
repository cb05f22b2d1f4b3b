"""The `grad` that the clocks give to `Algorithm.compute`."""

import contextlib
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from gossip.algorithm import Algorithm
from gossip.network.codec import tensor_versions
from graphs import Incompatible

Aside = Callable[[], contextlib.AbstractContextManager[Any]]


class BatchGradient:
    """The gradient and the loss on the batch of one local step, at any rows.

    Args:
        evaluate: rows (m, d) → gradients (m, d), or a pair of them and losses (m,).
        aside: the context of all evaluations but the first gradient. It undoes their effect on BatchNorm's statistics and on
            the reported loss.

    >>> grad = BatchGradient(lambda x: (x, x.square().sum(1) / 2))
    >>> grad(torch.ones(1, 4)), grad.loss(torch.ones(1, 4))
    (tensor([[1., 1., 1., 1.]]), tensor([2.]))
    """

    def __init__(self, evaluate: Callable[[Tensor], Any], aside: Aside = contextlib.nullcontext) -> None:
        self._evaluate, self._aside, self._first = evaluate, aside, True

    def __call__(self, x: Tensor) -> Tensor:
        result = self._evaluate(x) if self._first else self._evaluate_aside(x)
        self._first = False
        return result[0] if isinstance(result, tuple) else result

    def loss(self, x: Tensor) -> Tensor:
        """The losses (m,) at rows x (m, d)."""
        result = self._evaluate_aside(x)
        if not isinstance(result, tuple):
            raise ValueError(
                "The algorithm has called grad.loss, but the task returns gradients only. Return a pair of gradients (m, d) "
                "and losses (m,)."
            )
        return torch.as_tensor(result[1]).detach().to(x, copy=True)

    def _evaluate_aside(self, x: Tensor) -> Any:
        with self._aside():
            return self._evaluate(x.contiguous())


class StaleGradient:
    """Gradients g (m, d) that were computed ahead of the step. They stand for those at `models`, and at no other rows."""

    def __init__(self, g: Tensor, models: Tensor, algorithm: Algorithm) -> None:
        self._g, self._models, self._algorithm = g, models, algorithm
        self._versions: Any = None

    def __call__(self, x: Tensor) -> Tensor:
        before, self._versions = self._versions, tensor_versions((x,))
        moved = before is not None and before != self._versions
        if moved or not (x.data_ptr() == self._models.data_ptr() or torch.equal(x, self._models)):
            raise needs_lockstep(self._algorithm)
        return self._g

    def loss(self, x: Tensor) -> Tensor:
        """Refused."""
        raise needs_lockstep(self._algorithm)


def needs_lockstep(algorithm: Algorithm) -> Incompatible:
    """The refusal of an algorithm that `reevaluates`, by a clock without rounds."""
    return Incompatible(
        f"{type(algorithm).__name__} evaluates its batch at other models than its own, or reads the loss. Without rounds, a "
        "step has one gradient, which is computed in advance. Use clock=lockstep."
    )
