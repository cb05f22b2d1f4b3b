"""Lets a user's algorithm keep its gradients, which `Oracle` and `wrap` return in a buffer that they reuse."""

from typing import Any

from torch import Tensor

from gossip.algorithm import Algorithm, Gradient


def protect_gradient(algorithm: Algorithm, grad: Gradient) -> Gradient:
    """Return the `grad` for `algorithm.compute`. It makes copies, unless that method is built in and so needs none."""
    is_built_in = (getattr(algorithm.compute, "__module__", None) or "").startswith("gossip.")
    return grad if is_built_in else _CopiedGradient(grad)


class _CopiedGradient:
    def __init__(self, grad: Gradient) -> None:
        self._grad = grad

    def __call__(self, x: Tensor) -> Tensor:
        g = self._grad(x)
        return g if g.is_meta else g.clone()  # `wrap` knows its placeholder for an unread gradient by identity

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_grad"), name)
