"""Lets a user's algorithm keep its gradients, which `Oracle` and `wrap` return in a buffer that they reuse."""

from typing import Any

from torch import Tensor

from gossip.algorithm import Algorithm, Gradient


def protect_gradient(algorithm: Algorithm, grad: Gradient) -> Gradient:
    """Return the `grad` for `algorithm.compute`. It makes copies, unless that method is built in and so needs none."""
    return grad if _is_built_in(algorithm.compute) else _CopiedGradient(grad)


def inherits_unread_gradient(algorithm: Algorithm) -> bool:
    """Return whether a user's `compute` has replaced the built-in one for which `reads_gradient = False` was declared."""
    if _is_built_in(algorithm.compute) or algorithm.reads_gradient:
        return False
    return _is_built_in(next(cls for cls in type(algorithm).__mro__ if "reads_gradient" in vars(cls)))


def _is_built_in(code: object) -> bool:
    return (getattr(code, "__module__", None) or "").startswith("gossip.")


class _CopiedGradient:
    def __init__(self, grad: Gradient) -> None:
        self._grad = grad

    def __call__(self, x: Tensor) -> Tensor:
        g = self._grad(x)
        return g if g.is_meta else g.clone()  # `wrap` knows its placeholder for an unread gradient by identity

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_grad"), name)
