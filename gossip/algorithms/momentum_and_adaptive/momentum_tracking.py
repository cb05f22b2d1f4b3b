"""Momentum Tracking: each worker follows an estimate of the average momentum (Takezawa et al. 2022, arXiv 2209.15505)."""

from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor

from gossip.algorithm import Algorithm, Gradient
from gossip.network.network import Network
from gossip.state.optimizer import LocalOptimizer, OptimizerFactory, sgd
from graphs.numbers import within


class State(NamedTuple):
    """The state of `MomentumTracking`.

    Attributes:
        x: the models.
        y: the tracked momentum.
        m: the local momentum.
        opt: the local optimizer.
    """

    x: Tensor
    y: Tensor
    m: Tensor
    opt: Any


@dataclass(frozen=True)
class MomentumTracking(Algorithm):
    """Gradient tracking whose tracked quantity is the momentum, so that momentum does not amplify differences of the data.

    .. math::
        m_i^k = β m_i^{k−1} + g_i^k, \\quad y_i^k = Σ_j W_{ij} y_j^{k−1} + m_i^k − m_i^{k−1}, \\quad
        x_i^{k+1} = Σ_j W_{ij} (x_j^k − η y_j^k)

    with y = m = 0 before the first round. The paper writes c = m − y, leaves the step unmixed, x_i^{k+1} = Σ_j W_ij x_j^k − η
    y_i^k, and starts from the average gradient. The mean of y is that of m at every step, so a constant η reaches the exact
    optimum on heterogeneous data. With β = 0 it is `GradientTracking`. A message is two models. It does not support overlap.

    Args:
        optimizer: a factory of the local optimizer; it steps x along y, and needs no momentum of its own. Its weight decay
            λ does not pass through the momentum, and so acts as (1 − β) λ. Divide it by 1 − β to get that of SGD with momentum.
        beta: momentum β in [0, 1).

    >>> import torch, gossip, graphs
    >>> b, x0 = torch.arange(4.0)[:, None].double(), torch.zeros(1).double()       # f_i(x) = (x − b_i)² / 2
    >>> gradient = lambda x, workers, step: x - b[workers]
    >>> *_, last = gossip.simulate(gradient, MomentumTracking(), graphs.ring(4), 300, x0=x0)
    >>> last.x.flatten().round(decimals=6).tolist()                             # the optimum, where D-PSGD has 1.44 to 1.56
    [1.5, 1.5, 1.5, 1.5]
    """

    optimizer: OptimizerFactory = sgd
    beta: float = 0.9

    requires = frozenset({"doubly_stochastic", "contractive"})
    mixes = ("x", "y")  # x_i ← Σ_j W_ij x_j, y_i ← Σ_j W_ij y_j
    exact = True
    optimizer_input = "the tracked momentum"

    def __post_init__(self) -> None:
        within("beta", self.beta, 0, 1)

    def _describe_decay(self, is_balanced: bool, is_weighed: bool) -> str:
        if not self.beta:
            return ""
        return (
            f"it does not pass through the momentum, and so acts as {1 - self.beta:g} times itself. Divide it by that factor "
            "to get the decay of SGD with momentum"
        )

    def init(self, x: Tensor, net: Network) -> State:
        opt = LocalOptimizer(self.optimizer, x, momentum=not self.beta)
        return State(x, torch.zeros_like(x), torch.zeros_like(x), opt)

    def compute(self, state: State, grad: Gradient) -> State:
        """Add the change of the momentum to y, which the last exchange has mixed, and step along y."""
        g = grad(state.x)  # This comes first, so that an exception leaves the state unchanged.
        state.y.sub_(state.m)  # subtracts m_i^{k−1} before it is overwritten
        torch.add(g, state.m, alpha=self.beta, out=state.m)  # m_i^k = β m_i^{k−1} + g_i^k
        state.y.add_(state.m)  # y_i^k = Σ_j W_ij y_j^{k−1} + m_i^k − m_i^{k−1}
        state.opt.step(state.x, state.y)  # x_i^k − η y_i^k, which the exchange mixes into x^{k+1}
        return state
