"""Accelerated gossip, z_{k+1} = (1 + θ) W z_k − θ z_{k−1} with z_{−1} = z_0: its momentum θ and its speed."""

import itertools
import math
from collections.abc import Iterator
from typing import Any

import numpy as np

from graphs.analysis.spectral import DENSE, extremes, slem, spectrum
from graphs.numbers import whole
from graphs.properties import Incompatible, checked, offence

__all__ = ["accelerated_contraction", "gossip_momentum"]


def gossip_momentum(W: Any) -> float:
    """Return the optimal constant momentum of accelerated gossip with a symmetric W.

    With the SLEM λ of W, it is θ = (1 − √(1 − λ²)) / (1 + √(1 − λ²)).

    In the long run, disagreement then shrinks by √θ per round instead of λ.

    >>> from graphs import metropolis, ring
    >>> round(gossip_momentum(metropolis(ring(32))), 3)
    0.725
    """
    W = checked(W)
    if problem := offence(W, "symmetric"):
        raise Incompatible(
            f"{problem}. Accelerated gossip needs a symmetric W. Use an undirected topology with graphs.metropolis weights."
        )
    root = math.sqrt(max(0.0, 1 - slem(W) ** 2))
    return (1 - root) / (1 + root)


def accelerated_contraction(W: Any, rounds: int) -> float:
    """Return the worst-case factor by which `rounds` steps of accelerated gossip shrink the disagreement.

    It can exceed 1 in the first rounds if W has negative eigenvalues. Beyond 1,500 workers, it is the maximum over a fine
    grid on [λₙ, λ₂] instead of the spectrum.

    >>> from graphs import metropolis, ring
    >>> [round(accelerated_contraction(metropolis(ring(32)), rounds), 1) for rounds in (1, 20)]
    [1.3, 0.2]
    """
    return next(itertools.islice(contractions(W), whole("rounds", rounds, 0), None))


def contractions(W: Any) -> Iterator[float]:
    """Yield the value of `accelerated_contraction` after 0, 1, 2, … rounds."""
    W = checked(W)
    theta = gossip_momentum(W)
    if W.shape[0] <= DENSE:
        values = spectrum(W).numpy()[1:]
    else:
        ends = extremes(W)
        values = np.linspace(ends.last, ends.second, DENSE)
    previous = current = np.ones_like(values)
    while True:
        yield float(np.abs(current).max(initial=0.0))
        previous, current = current, (1 + theta) * values * current - theta * previous
