"""A rough formula, fitted to small simulations, for how many times more steps than an all-reduce a method needs.

`python -m experiments.studies.planning_slowdown` runs them, and prints the errors of the law and the constants that fit best.
"""

from typing import NamedTuple

import torch

from gossip.compress import Compressor
from gossip.simulation import consensus
from gossip.utils.caching import cache_by_value
from graphs import Schedule, Topology

UNKNOWN = 0.3  # the heterogeneity that is assumed where it was not measured: that of strongly skewed labels


class Lags(NamedTuple):
    """The `lag` of a graph with uncompressed messages, and with the algorithm's compressor. Both are 0 for an exact average."""

    exact: float = 0.0
    own: float = 0.0


class Law(NamedTuple):
    """The fitted formula for the slowdown s, from the age A of a gradient and the heterogeneity h of the workers' data.

    .. math:: A = ω (H (S + o) + (H − 1) / 2), \\quad S = S_0 + κ (S_C − S_0), \\quad s = 1 + (a + b h) A

    A is the mean number of steps for which a gradient stays with its worker; in a linear model, the consensus distance that noise
    causes is proportional to it. H is the number of local steps, o is 1 with overlap, and S_0 and S_C are the `Lags`. ω is 1
    unless there is an outer optimizer.

    An adaptive optimizer that gets its worker's own gradients scales them by its own noise and data, which costs steps even if
    models are averaged exactly. Then s = c + d h + e A.

    >>> law = Law()
    >>> law.age(Lags(), 1, False), law.age(Lags(), 8, False), law.age(Lags(0.5, 0.5), 1, True), law.slowdown(0.0, 0.3)
    (0.0, 3.5, 1.5, 1.0)
    """

    noise: float = 0.15  # a
    drift: float = 1.4  # b
    compression: float = 0.1  # κ
    outer: float = 0.8  # ω
    floor: float = 1.7  # c
    bias: float = 20.0  # d
    damped: float = 0.03  # e

    def age(self, lags: Lags, local_steps: int, overlap: bool, outer: bool = False) -> float:
        """Return A, the mean number of steps for which a gradient stays with its worker before it is mixed."""
        lag = lags.exact + self.compression * (lags.own - lags.exact)
        return (self.outer if outer else 1.0) * (local_steps * (lag + overlap) + (local_steps - 1) / 2)

    def slowdown(self, age: float, heterogeneity: float, adaptive: bool = False) -> float:
        """Return how many times more steps than an all-reduce a method needs, which is s in the formula of `Law`.

        Set `adaptive` if an optimizer such as Adam is applied to local gradients.
        """
        if adaptive:
            return self.floor + self.bias * heterogeneity + self.damped * age
        return 1 + (self.noise + self.drift * heterogeneity) * age


LAW = Law()


@cache_by_value(16)  # several methods ask for the same graph
def lag(mixing: Schedule | Topology, compressor: Compressor | None = None) -> float:
    """Measure how slowly a graph mixes, as the sum of the relative consensus distances after each exchange.

    S = Σ_{k ≥ 1} Ξ_k / Ξ_0, where Ξ_k is the consensus distance of random models after k exchanges. At most 64 are counted.

    For a symmetric W it is the mean of λ² / (1 − λ²) over all eigenvalues but 1. With a compressor the exchanges are CHOCO's.

    >>> import graphs
    >>> [round(lag(graph), 1) for graph in (graphs.complete(8), graphs.ring(8), graphs.ring(16))]
    [0.0, 0.6, 1.5]
    """
    x = torch.randn(mixing.n, 256, generator=torch.Generator().manual_seed(0))
    rounds = min(64, max(8, mixing.n**2 // 4))  # enough for a ring of up to 16
    _, distance = consensus(x, mixing, rounds, compressor=compressor, history=True)
    return float(distance.sum()) / float((x - x.mean(0)).square().sum(1).mean())
