"""Lets a user's algorithm keep its gradients, which `Oracle` and `wrap` return in a buffer that they reuse."""

from typing import Any

from torch import Tensor

from gossip.algorithm import Algorithm, Gradient
from graphs.origin import is_defined_in


def protect_gradient(algorithm: Algorithm, grad: Gradient) -> Gradient:
    """Return the `grad` for `algorithm.compute`. It makes copies, unless that method is built in and so needs none."""
    return grad if is_defined_in(algorithm.compute, "gossip") else _CopiedGradient(grad)


def inherits_unread_gradient(algorithm: Algorithm) -> bool:
    """Return whether a user's `compute` has replaced the built-in one for which `reads_gradient = False` was declared."""
    if is_defined_in(algorithm.compute, "gossip") or algorithm.reads_gradient:
        return False
    return is_defined_in(next(cls for cls in type(algorithm).__mro__ if "reads_gradient" in vars(cls)), "gossip")


class _CopiedGradient:
    def __init__(self, grad: Gradient) -> None:
        self._grad = grad

    def __call__(self, x: Tensor) -> Tensor:
        g = self._grad(x)
        return g if g.is_meta else g.clone()  # `wrap` knows its placeholder for an unread gradient by identity

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_grad"), name)
