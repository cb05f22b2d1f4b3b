"""Validation and defaults of the consensus step size γ, for algorithms that compress their messages."""

from typing import Any

import torch
from torch import Tensor

from gossip.compress.compressor import kept, lossless, made_of, refuse_classes
from gossip.compress.threshold import Threshold
from graphs import slem


def check_gamma(gamma: float | str | None, compressor: Any) -> None:
    """Raise `ValueError` unless `gamma` is a number in (0, 2], "auto", or None with a compressor that has a default γ."""
    name = type(compressor).__name__
    refuse_classes(compressor)
    default = None
    reason = ""
    try:
        default = compressor.gamma  # This raises ValueError for a compressor that is unstable with every γ.
    except AttributeError as error:
        reason = str(error) if hasattr(type(compressor), "gamma") else "It has no property `gamma`"
    if gamma == "auto":
        return
    if gamma is None and default is None:
        raise ValueError(
            f"gamma=None, but the compressor {name} has no default consensus step size. {reason}. Pass "
            'gamma="auto", or a number near the compressor\'s δ.'
        )
    if isinstance(gamma, str) or not 0 < step_size(gamma, compressor) <= 2:
        raise ValueError(
            f"gamma must be in (0, 2], got {gamma!r}. Use a consensus step size of about 1 for light compression and near the "
            'compressor\'s δ for heavy compression, or gamma="auto".'
        )


def step_size(gamma: float | str | None, compressor: Any, d: int | None = None) -> float:
    """Return `gamma`, or the compressor's default if it is None. With `d`, that default is adjusted to a model of d parameters.

    >>> import gossip
    >>> step_size(0.3, gossip.TopK(0.01)), step_size(None, gossip.Sign())
    (0.3, 0.5)
    >>> [round(step_size(None, gossip.TopK(0.1), d), 3) for d in (10, 14)]  # both keep one number
    [0.182, 0.13]
    """
    if isinstance(gamma, str):
        raise ValueError(
            f'gamma="{gamma}" has not been resolved to a number yet. Call gossip.prepare(algorithm, mixing, d) first, as '
            "gossip.simulate, gossip.wrap and the command do."
        )
    if gamma is not None:
        return gamma
    return compressor.gamma if d is None else compressor.gamma * _kept_of_ratio(compressor, d)


def _kept_of_ratio(compressor: Any, d: int) -> float:
    """Return the fraction of d elements that a sparsifier really keeps, divided by its nominal ratio, and at most 1.

    The result is below 1 if the number of kept elements is rounded down, which matters for short vectors.
    """
    if hasattr(compressor, "layers"):
        return min(_kept_of_ratio(layer, size) for layer, size in compressor.layers(d))
    if d and hasattr(compressor, "kept") and hasattr(compressor, "ratio"):
        return min(1.0, compressor.delta(d) / compressor.ratio)
    if d and isinstance(compressor, Threshold):
        return min(1.0, kept(compressor.ratio, d) / d / compressor.ratio)
    return min((_kept_of_ratio(inner, d) for inner in made_of(compressor)), default=1.0)


def damped_rate(W: Tensor, gamma: float, compressor: Any) -> float | None:
    """Return the consensus rate of gossip with the step size γ, which is the SLEM of I − γ (I − W).

    With a lossy compressor only bounds are known, and the result is None.

    >>> import gossip, graphs
    >>> W = graphs.metropolis(graphs.complete(4))
    >>> round(damped_rate(W, 0.25, gossip.Identity()), 12), damped_rate(W, 0.25, gossip.Sign())
    (0.75, None)
    """
    if not lossless(compressor):
        return None
    W = W.to_dense()
    return slem(W.mul(gamma) + (1 - gamma) * torch.eye(len(W), dtype=W.dtype))
